//! "Save inside the lock" in `guide/layers.md`, with `axum-sqlx-tx` and PostgreSQL.

use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use sqlx::PgPool;
use test_support::lockers::waiting_locker;
use test_support::redis_server::RedisServer;
use test_support::service::{self, send};
use tokio::task::JoinSet;
use tower_redis_lock::{LockLayer, Locker, OnDisconnect, RedisStore, lock_key};

use crate::eventually;
use crate::servers::{Postgres, SlowCommits, start};

type Tx = axum_sqlx_tx::Tx<sqlx::Postgres>;

/// A commit takes 0.2 s, as with a distant replica. A request that gets the lock meanwhile reads the old balance.
const SCHEMA: &str = "
    CREATE TABLE account AS SELECT 0 AS balance;
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.2); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON account INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow();";

async fn deposit(Path(then): Path<String>, mut tx: Tx) {
    let balance: i32 = sqlx::query_scalar("SELECT balance FROM account").fetch_one(&mut tx).await.unwrap();
    sqlx::query("UPDATE account SET balance = $1").bind(balance + 1).execute(&mut tx).await.unwrap();
    match &*then {
        "panic" => panic!("a record is broken"),
        "hang" => std::future::pending().await,
        _ => {}
    }
}

async fn balance(pool: &PgPool) -> i32 {
    sqlx::query_scalar("SELECT balance FROM account").fetch_one(pool).await.unwrap()
}

async fn deposit_ten_times(address: &str, path: &'static str) {
    let mut requests = JoinSet::new();
    for _ in 0..10 {
        let address = address.to_owned();
        requests.spawn(async move { crate::post(&address, path).await });
    }
    for response in requests.join_all().await {
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[tokio::test]
async fn deposits_are_lost_only_if_the_transaction_layer_is_outside_the_lock() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    let (locker, key) = (
        Locker::new(RedisStore::new(&redis.url()).unwrap(), "bank:").unwrap(),
        lock_key!("account").unwrap(),
    );
    let locks = LockLayer::new(locker.clone(), key.clone()).max_wait(Duration::from_secs(60));
    let locks = locks.on_disconnect(OnDisconnect::Stop); // for the handler that hangs
    let (state, transactions) = Tx::setup(pool.clone());
    let outside = Router::new().route("/outside/{then}", post(deposit).route_layer(locks.clone()));
    let outside = outside.layer(transactions.clone());
    let inside = post(deposit).route_layer(transactions).route_layer(locks);
    let app = outside.route("/inside/{then}", inside).with_state(state);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, app).into_future());

    // A panic and a disconnect roll their deposits back, and free the lock.
    assert_eq!(crate::post(&address, "/inside/panic").await, "");
    let is_held = async || locker.holder(&key).await.unwrap().is_some();
    eventually("the release", async || !is_held().await).await;
    let client = start(&address, "POST /inside/hang");
    eventually("the lock", is_held).await;
    drop(client);

    deposit_ten_times(&address, "/inside/commit").await;
    assert_eq!(balance(&pool).await, 10);
    deposit_ten_times(&address, "/outside/commit").await;
    assert!(balance(&pool).await < 20, "the guide warns of a loss that does not happen");
}

/// "Cancellation and timeouts" in `guide/guarantees.md`.
#[tokio::test]
async fn cancelling_a_request_during_its_commit_loses_a_deposit_except_in_run_to_end_mode() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::raw_sql(SCHEMA).execute(&pool).await.unwrap();
    for (on_disconnect, deposits) in [(OnDisconnect::Stop, 1), (OnDisconnect::RunToEnd, 2)] {
        // Each request goes to an instance of its own.
        let request = |max_wait| {
            let locker = waiting_locker(&redis.url(), Duration::from_secs(max_wait));
            let locks = LockLayer::new(locker, lock_key!("account").unwrap()).on_disconnect(on_disconnect);
            let (state, transactions) = Tx::setup(pool.clone());
            let route = post(deposit).route_layer(transactions).route_layer(locks);
            let app: Router = Router::new().route("/{then}", route).with_state(state);
            tokio::spawn(async move { send(&app, service::post("/commit")).await.status })
        };
        let before = balance(&pool).await;
        let mut commits = SlowCommits::after("UPDATE ON account", &database).await;
        let first = request(60);
        commits.until_blocked(1).await;
        first.abort(); // as a disconnect or an outer timeout does
        let second = request(60);
        match on_disconnect {
            // The second handler has read the old balance, and waits for the row.
            OnDisconnect::Stop => commits.until_blocked(2).await,
            _ => assert_eq!(request(1).await.unwrap(), 409),
        }
        drop(commits);
        assert_eq!(second.await.unwrap(), 200);
        assert_eq!(balance(&pool).await - before, deposits, "{on_disconnect:?}");
    }
}
