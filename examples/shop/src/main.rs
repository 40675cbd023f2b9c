//! A shop that ships each order once: the lock keeps two requests from working at the same time, and the database knows
//! what was done.
//!
//! `cargo run -p shop` stores the orders in SQLite (`shop.db`) and the locks in memory. To run several instances, set
//! `DATABASE_URL=postgres://…` and `REDIS_URL=redis://…`. Then:
//!
//! ```sh
//! curl -X PUT 127.0.0.1:3000/orders/42
//! curl -X POST 127.0.0.1:3000/orders/42/ship & curl -X POST 127.0.0.1:3000/orders/42/ship; wait
//! ```
//!
//! `DATABASE_URL` must name the primary database, because a replica can lack the previous request's parcel. `CARRIER_MS`
//! sets how long the simulated carrier takes.

#[path = "../../common/signals.rs"]
mod signals;

use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header::RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use axum::routing::{post, put};
use sqlx::{AnyPool, Executor, any::AnyPoolOptions};
use tokio::time::timeout;
use tower_redis_lock::{
    HeldLock, LockError, LockLayer, LockSettings, Locker, MemoryStore, OnLost, RedisStore, Rejection,
    RouteKey,
};

/// With `Notify`, only the handler's own timeouts stop it. This one covers what `statement_timeout` does not:
/// a `COMMIT`, and a database that has stopped answering. Keep it below the shutdown timeout.
const SHIP_TIMEOUT: Duration = Duration::from_secs(15);
const CARRIER_TIMEOUT: Duration = Duration::from_secs(10);

async fn ship(lock: HeldLock, database: State<AnyPool>, Path(id): Path<i64>) -> Result<String, ShipError> {
    let result = timeout(SHIP_TIMEOUT, ship_once(&lock, &database, id)).await;
    let result = result.unwrap_or(Err(ShipError::TimedOut("shipping")));
    result.inspect_err(|error| tracing::warn!(order = id, ?error, "shipping failed"))
}

async fn ship_once(lock: &HeldLock, database: &AnyPool, id: i64) -> Result<String, ShipError> {
    let fence = lock.fencing_token().await? as i64;

    // Before the order is read: from now on, the database refuses to write for earlier holders of the lock.
    let claim = sqlx::query("UPDATE orders SET fence = $1 WHERE id = $2 AND fence < $1");
    let is_superseded = claim.bind(fence).bind(id).execute(database).await?.rows_affected() == 0;

    // A double click arrives here after the first click has been handled.
    if let Some(parcel) = parcel_of(database, id).await? {
        return Ok(format!("order {id} was shipped before, as {parcel}\n"));
    }
    if is_superseded {
        return Err(ShipError::SupersededBeforeBooking);
    }

    let booking = timeout(CARRIER_TIMEOUT, book_parcel(id, fence));
    let parcel = booking.await.map_err(|_| ShipError::TimedOut("the carrier"))?;
    // If the write below fails or times out, only the log knows this parcel.
    tracing::info!(order = id, parcel, "parcel booked");

    // Changes no row if the lock was lost and has a newer holder.
    let written = sqlx::query("UPDATE orders SET parcel = $1 WHERE id = $3 AND fence = $2");
    if written.bind(&parcel).bind(fence).bind(id).execute(database).await?.rows_affected() == 1 {
        return Ok(format!("order {id} shipped as {parcel}\n"));
    }
    match parcel_of(database, id).await? {
        Some(_) => Err(ShipError::ShippedByAnother),
        None => Err(ShipError::SupersededAfterBooking(parcel)),
    }
}

async fn parcel_of(database: &AnyPool, id: i64) -> Result<Option<String>, ShipError> {
    let order = sqlx::query_scalar("SELECT parcel FROM orders WHERE id = $1");
    order.bind(id).fetch_optional(database).await?.ok_or(ShipError::UnknownOrder)
}

/// Books a parcel with a carrier. Real carriers accept an idempotency key. Send the id of the order as that key: a booking
/// that timed out may still succeed, and no lock can keep a retry or a paused process from repeating it.
async fn book_parcel(order: i64, fence: i64) -> String {
    let millis =
        env::var("CARRIER_MS").map_or(500, |text| text.parse().expect("CARRIER_MS must be a number"));
    tokio::time::sleep(Duration::from_millis(millis)).await;
    format!("{order}-{fence}")
}

/// Needs no lock, because it never changes an existing order. A route that does must take the same lock as `ship`.
async fn create(State(database): State<AnyPool>, Path(id): Path<i64>) -> StatusCode {
    let created = sqlx::query("INSERT INTO orders (id) VALUES ($1) ON CONFLICT DO NOTHING");
    if let Err(error) = created.bind(id).execute(&database).await {
        tracing::error!("database: {error}");
        return StatusCode::INTERNAL_SERVER_ERROR;
    }
    StatusCode::NO_CONTENT
}

#[derive(Debug)]
enum ShipError {
    UnknownOrder,
    /// The row has a newer holder's fence. This request did nothing, so a retry is safe.
    SupersededBeforeBooking,
    /// A newer holder claimed the row while this request booked this parcel.
    SupersededAfterBooking(String),
    ShippedByAnother,
    /// What timed out.
    TimedOut(&'static str),
    Lock(Rejection),
    Database(sqlx::Error),
}

impl From<LockError> for ShipError {
    fn from(error: LockError) -> Self {
        Self::Lock(error.into())
    }
}

impl From<sqlx::Error> for ShipError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

impl IntoResponse for ShipError {
    fn into_response(self) -> Response {
        match self {
            Self::UnknownOrder => (StatusCode::NOT_FOUND, "unknown order\n").into_response(),
            Self::SupersededBeforeBooking => {
                let text = "a newer request has claimed the order; this request booked nothing\n";
                (StatusCode::CONFLICT, [(RETRY_AFTER, "1")], text).into_response()
            }
            Self::SupersededAfterBooking(parcel) => {
                let text =
                    format!("a newer request has claimed the order; {parcel} was booked, but not recorded\n");
                (StatusCode::CONFLICT, text).into_response()
            }
            Self::ShippedByAnother => {
                (StatusCode::CONFLICT, "another request has shipped the order\n").into_response()
            }
            Self::TimedOut(what) => {
                (StatusCode::GATEWAY_TIMEOUT, format!("{what} timed out; a parcel may have been booked\n"))
                    .into_response()
            }
            Self::Lock(rejection) => rejection.into_response(),
            Self::Database(error) => {
                tracing::error!("database: {error}");
                (StatusCode::INTERNAL_SERVER_ERROR, "the database failed; a parcel may have been booked\n")
                    .into_response()
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init(); // logs why requests are refused
    sqlx::any::install_default_drivers();
    let url = env::var("DATABASE_URL").unwrap_or_else(|_| "sqlite:shop.db?mode=rwc".to_owned());
    let pool = AnyPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async move {
            // A statement that the handler has given up on would otherwise keep running in the database.
            //
            // Behind a pooler in transaction mode, such as PgBouncer, this session setting can miss our
            // statements and reach other clients. There, remove this hook, and set the timeout on the
            // role: `ALTER ROLE shop SET statement_timeout = '10s'`.
            if connection.backend_name() == "PostgreSQL" {
                let unless_set = "SELECT set_config('statement_timeout', '10s', false) \
                                  WHERE current_setting('statement_timeout') = '0'";
                connection.execute(unless_set).await?;
            }
            Ok(())
        })
    });
    let database = pool.connect(&url).await?;
    sqlx::query(
        "CREATE TABLE IF NOT EXISTS orders (id BIGINT PRIMARY KEY, parcel TEXT, fence BIGINT NOT NULL DEFAULT 0)",
    )
    .execute(&database)
    .await?;

    let locker = match env::var("REDIS_URL") {
        Ok(url) => Locker::builder(RedisStore::new(&url)?, "shop:prod:"),
        Err(_) => {
            eprintln!("using in-memory locks; set REDIS_URL to share them between instances");
            Locker::builder(MemoryStore::new(), "shop:prod:")
        }
    };
    let settings = LockSettings::builder()
        // After a crash, the next request can ship the order within 3 s.
        .ttl(Duration::from_secs(3))
        // A parcel that is booked has to be recorded. If the lock is lost meanwhile, the fencing token decides.
        .on_lost(OnLost::Notify)
        .build()?;
    let locker = locker.settings(settings).build()?;
    let terminated = signals::termination()?;
    locker.check().await?;
    let per_order = RouteKey::new("order:{id}")?.typed::<i64>("id")?;
    let locks = LockLayer::new(locker.clone(), per_order);

    let app = Router::new()
        .route("/orders/{id}", put(create))
        .route("/orders/{id}/ship", post(ship).route_layer(locks))
        .with_state(database);
    let address = env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:3000".to_owned());
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("listening on http://{}", listener.local_addr()?);
    // axum alone does not wait for a handler whose client has left, so the exit could come between
    // booking a parcel and recording it.
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    locker.serve_until(terminated, Duration::from_secs(20), server).await?;
    Ok(())
}
