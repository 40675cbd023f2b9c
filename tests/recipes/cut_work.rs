//! "How work ends" in `guide/guarantees.md`, with PostgreSQL as the witness.
//!
//! Each way deposits into an account of its own. While that `COMMIT` is in flight, the test stops or
//! leaves the work, and a second instance deposits too. If the second instance gets the lock too
//! early, it reads the old balance, and one deposit is lost.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::{MethodRouter, post};
use futures_util::future::join_all;
use futures_util::stream::once;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::eventually::{secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::service::{self, send};
use tokio::sync::Notify;
use tokio::time::sleep;
use tower_redis_lock::{HeldLock, LockKey, LockLayer, Locker, Schedule, lock_key};

use crate::servers::{Postgres, SlowCommits};

const TTL: Duration = secs(9);
/// All commits must be in flight by then.
const MAX_HOLD: Duration = secs(5);

const WAYS: [&str; 18] = [
    "handler: disconnect",
    "handler: max_hold",
    "handler: drain",
    "handler: other key is lost",
    "handler: key of an inner layer is lost",
    "handler: runtime ends",
    "handler: moves its handle",
    "stream: disconnect",
    "with_lock: dropped",
    "with_lock: max_hold",
    "with_lock: runtime ends",
    "with_lock: inside other work",
    "with_lock_scoped: dropped",
    "run_once: dropped",
    "HeldLock::run: dropped",
    "LockGuards::run: dropped",
    "leader: aborted",
    "job: aborted",
];

#[derive(Clone)]
struct Account {
    database: String,
    way: &'static str,
}

impl Account {
    fn key(&self, part: &str) -> LockKey {
        lock_key!("account", self.way, part).unwrap()
    }

    async fn deposit(self) -> sqlx::Result<()> {
        let mut connection = PgConnection::connect(&self.database).await?;
        let mut tx = connection.begin().await?;
        let read = sqlx::query_scalar("SELECT balance FROM account WHERE way = $1").bind(self.way);
        let balance: i32 = read.fetch_one(&mut *tx).await?;
        let write = sqlx::query("UPDATE account SET balance = $2 WHERE way = $1").bind(self.way);
        write.bind(balance + 1).execute(&mut *tx).await?;
        tx.commit().await
    }
}

async fn request(route: MethodRouter) {
    send(&Router::new().route("/", route), service::post("/")).await;
}

/// Starts the first deposit, with default settings apart from the TTL and `max_hold`.
async fn first(locker: Locker, account: Account) {
    let (key, other, way) = (account.key("main"), account.key("other"), account.way);
    let deposit = move || account.clone().deposit();
    let locks = LockLayer::new(locker.clone(), key.clone());
    let handler = {
        let deposit = deposit.clone();
        post(async move || deposit().await.unwrap())
    };
    match way {
        "handler: other key is lost" => {
            request(handler.route_layer(LockLayer::from_fn(locker, async move || vec![key, other]))).await
        }
        "handler: key of an inner layer is lost" => {
            request(handler.route_layer(LockLayer::new(locker, other)).route_layer(locks)).await
        }
        "handler: moves its handle" => {
            let spawn = async move |lock: HeldLock| {
                tokio::spawn(async move { (deposit().await, drop(lock)) });
            };
            request(post(spawn).route_layer(locks)).await
        }
        "stream: disconnect" => {
            let stream = async move || Body::from_stream(once(async move { deposit().await.map(|()| "ok") }));
            request(post(stream).route_layer(locks)).await
        }
        "with_lock: inside other work" => {
            let inner = async |_| locker.with_lock(&key, |_| deposit()).await;
            drop(locker.with_lock_scoped(&other, inner).await)
        }
        "with_lock_scoped: dropped" => drop(locker.with_lock_scoped(&key, |_| deposit()).await),
        "run_once: dropped" => drop(locker.run_once(&key, secs(60), |_| deposit()).await),
        "HeldLock::run: dropped" => drop(locker.acquire(&key).await.unwrap().held().run(deposit()).await),
        "LockGuards::run: dropped" => {
            drop(locker.acquire_all(&[key, other]).await.unwrap().run(deposit()).await)
        }
        "leader: aborted" => locker.run_as_leader(&key, move |_| deposit()).await,
        "job: aborted" => {
            let schedule = Schedule::every(secs(3600)).unwrap();
            locker.run_on_schedule_for(&key, schedule, move |_| deposit()).await
        }
        _ if way.starts_with("with_lock") => drop(locker.with_lock(&key, |_| deposit()).await),
        _ => request(handler.route_layer(locks)).await,
    }
}

/// Runs the first deposit on a runtime of its own, and stops it when `stop` is notified.
fn instance(redis: String, account: Account, stop: Arc<Notify>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (way, other) = (account.way, account.key("other"));
    let max_hold = if way.ends_with("max_hold") { MAX_HOLD } else { secs(600) };
    runtime.block_on(async {
        let locker = redis_locker(&redis, "bank:", ttl_and_wait(TTL, secs(60)).max_hold(max_hold));
        let caller = tokio::spawn(first(locker.clone(), account));
        stop.notified().await;
        if way.ends_with("drain") {
            locker.drain(Duration::ZERO).await;
        } else if way.ends_with("is lost") {
            let holder = locker.holder(&other).await.unwrap().unwrap();
            locker.force_release(&other, holder.token().unwrap()).await.unwrap();
        } else if way.ends_with("runtime ends") {
            return;
        } else if !way.ends_with("max_hold") {
            caller.abort();
        }
        pending().await
    });
}

#[tokio::test]
async fn no_deposit_is_lost_however_its_work_is_stopped_or_left_during_the_commit() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let pool = PgPool::connect(&database.url).await.unwrap();
    let create = "CREATE TABLE account AS SELECT unnest($1::text[]) AS way, 0 AS balance";
    sqlx::query(create).bind(&WAYS[..]).execute(&pool).await.unwrap();
    let accounts = WAYS.map(|way| Account { database: database.url.clone(), way });

    let mut commits = SlowCommits::after("UPDATE ON account", &database).await;
    let stops = accounts.clone().map(|account| {
        let (redis, stop) = (redis.url(), Arc::new(Notify::new()));
        let notified = Arc::clone(&stop);
        std::thread::spawn(move || instance(redis, account, notified));
        stop
    });
    commits.until_blocked(WAYS.len().try_into().unwrap()).await;
    sleep(MAX_HOLD).await;
    stops.iter().for_each(|stop| stop.notify_one());

    let second = redis_locker(&redis.url(), "bank:", ttl_and_wait(TTL, secs(60)));
    let deposits = accounts.map(async |account| {
        second.with_lock(&account.key("main"), |_| account.clone().deposit()).await.unwrap().unwrap();
    });
    let end_commits = async {
        sleep(secs(1)).await; // time for the second instance to read too early
        drop(commits);
    };
    within("all keys to be free after one TTL", TTL + secs(4), async {
        tokio::join!(join_all(deposits), end_commits)
    })
    .await;

    let lost = sqlx::query_scalar::<_, String>("SELECT way FROM account WHERE balance <> 2");
    assert_eq!(lost.fetch_all(&pool).await.unwrap(), [""; 0]);
}
