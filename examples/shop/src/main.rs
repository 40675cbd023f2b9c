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

#[path = "../../common/signals.rs"]
mod signals;

use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{post, put};
use sqlx::AnyPool;
use tower_redis_lock::{
    HeldLock, LockError, LockLayer, LockSettings, Locker, MemoryStore, OnDisconnect, OnLost, RedisStore,
    Rejection, RouteKey,
};

async fn ship(
    lock: HeldLock,
    State(database): State<AnyPool>,
    Path(id): Path<i64>,
) -> Result<String, ShipError> {
    let fence = lock.fencing_token().await? as i64;

    // Before the order is read: from now on, the database refuses to write for earlier holders of the lock.
    let claim = sqlx::query("UPDATE orders SET fence = $1 WHERE id = $2 AND fence < $1");
    let is_superseded = claim.bind(fence).bind(id).execute(&database).await?.rows_affected() == 0;

    // A double click arrives here after the first click has been handled.
    let order = sqlx::query_scalar::<_, Option<String>>("SELECT parcel FROM orders WHERE id = $1");
    match order.bind(id).fetch_optional(&database).await? {
        None => return Err(ShipError::UnknownOrder),
        Some(Some(parcel)) => return Ok(format!("order {id} was shipped before, as {parcel}\n")),
        Some(None) if is_superseded => return Err(ShipError::Superseded),
        Some(None) => {}
    }

    let parcel = book_parcel(id, fence).await;

    // Changes no row if the lock was lost and has a newer holder, which ships the order.
    let written = sqlx::query("UPDATE orders SET parcel = $1 WHERE id = $3 AND fence = $2");
    match written.bind(&parcel).bind(fence).bind(id).execute(&database).await?.rows_affected() {
        0 => Err(ShipError::Superseded),
        _ => Ok(format!("order {id} shipped as {parcel}\n")),
    }
}

/// Books a parcel with a carrier. Real carriers accept an idempotency key, such as the id of the order. Use it: no lock can
/// keep a paused process from repeating a call to another service.
async fn book_parcel(order: i64, fence: i64) -> String {
    tokio::time::sleep(Duration::from_millis(500)).await;
    format!("{order}-{fence}")
}

async fn create(State(database): State<AnyPool>, Path(id): Path<i64>) -> Result<StatusCode, ShipError> {
    let created = sqlx::query("INSERT INTO orders (id) VALUES ($1) ON CONFLICT DO NOTHING");
    created.bind(id).execute(&database).await?;
    Ok(StatusCode::NO_CONTENT)
}

enum ShipError {
    UnknownOrder,
    /// The lock has a newer holder.
    Superseded,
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
            Self::Superseded => {
                (StatusCode::CONFLICT, "another request has shipped the order\n").into_response()
            }
            Self::Lock(rejection) => rejection.into_response(),
            Self::Database(error) => {
                eprintln!("database: {error}");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    sqlx::any::install_default_drivers();
    let url = env::var("DATABASE_URL").unwrap_or_else(|_| "sqlite:shop.db?mode=rwc".to_owned());
    let database = AnyPool::connect(&url).await?;
    sqlx::query(
        "CREATE TABLE IF NOT EXISTS orders (id BIGINT PRIMARY KEY, parcel TEXT, fence BIGINT NOT NULL DEFAULT 0)",
    )
    .execute(&database)
    .await?;

    let locker = match env::var("REDIS_URL") {
        Ok(url) => Locker::builder(RedisStore::new(&url)?, "shop:prod:"),
        Err(_) => Locker::builder(MemoryStore::new(), "shop:prod:"),
    };
    let settings = LockSettings::builder()
        // After a crash, the next request can ship the order within 3 s.
        .ttl(Duration::from_secs(3))
        // A parcel that is booked has to be recorded. If the lock is lost meanwhile, the fencing token decides.
        .on_lost(OnLost::Notify)
        .build()?;
    let locker = locker.settings(settings).build()?;
    locker.check().await?;
    let per_order = RouteKey::new("order:{id}")?.typed::<i64>("id")?;
    let locks = LockLayer::new(locker.clone(), per_order)
        // Records a booked parcel even if the client has disconnected. Otherwise, a second click would book another one.
        .on_disconnect(OnDisconnect::RunToEnd);

    let app = Router::new()
        .route("/orders/{id}", put(create))
        .route("/orders/{id}/ship", post(ship).route_layer(locks))
        .with_state(database);
    let address = env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:3000".to_owned());
    let listener = tokio::net::TcpListener::bind(address).await?;
    let terminated = signals::termination()?;
    println!("listening on http://{}", listener.local_addr()?);
    // axum alone does not wait for a handler whose client has left, so the exit could come between
    // booking a parcel and recording it.
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    locker.serve_until(terminated, Duration::from_secs(20), server).await?;
    Ok(())
}
