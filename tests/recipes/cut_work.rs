//! "How work ends" in `guide/guarantees.md`, with PostgreSQL as the witness.
//!
//! Each way deposits into an account of its own. While that `COMMIT` is in flight, the test stops or
//! leaves the work, and a second instance deposits too. If the second instance gets the lock too
//! early, it reads the old balance, and one deposit is lost.

use std::future::pending;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use axum::routing::{MethodRouter, post};
use futures_util::TryFutureExt;
use futures_util::future::join_all;
use futures_util::stream::once;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::eventually::{secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::service;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tower::{ServiceBuilder, ServiceExt};
use tower_redis_lock::{HeldLock, Leadership, LockKey, LockLayer, LockSettings, Locker, Schedule, lock_key};

use crate::servers::{Postgres, SlowCommits};

const TTL: Duration = secs(12);
/// All commits must be in flight by then.
const MAX_HOLD: Duration = secs(5);

const ENTRIES: [&str; 9] = [
    "handler",
    "stream",
    "with_lock",
    "with_lock_scoped",
    "with_locks",
    "with_locks_scoped",
    "run_once",
    "run_once_scoped",
    "HeldLock::run",
];
/// Unless the work is alone, the second instance needs only the lock around it.
const PLACES: [&str; 3] = ["alone", "nested", "in the run of a guard"];
const ENDS: [&str; 5] = ["caller leaves", "max_hold", "drain", "key is lost", "runtime ends"];
const OTHER_WAYS: [[&str; 3]; 17] = [
    ["handler that moves its handle", "alone", "caller leaves"],
    ["with_lock that moves its handle", "alone", "caller leaves"],
    ["handler with two keys", "alone", "other key is lost"],
    ["handler with two layers", "alone", "other key is lost"],
    ["with_locks", "alone", "other key is lost"],
    ["with_lock", "in work that times it out", "caller leaves"],
    ["with_lock_scoped", "in work that times it out", "caller leaves"],
    ["handler that times out", "alone", "answers 504"],
    ["handler in tower's Timeout", "alone", "returns Elapsed"],
    ["leader that times out a step", "alone", "returns"],
    ["spawn_with_lock", "alone", "caller leaves"],
    ["spawn_with_lock", "alone", "max_hold"],
    ["spawn_with_lock", "alone", "drain"],
    ["spawn_with_lock", "alone", "runtime ends"],
    ["with_lock that times out a step", "alone", "returns"],
    ["leader", "alone", "caller leaves"],
    ["job", "alone", "caller leaves"],
];

#[derive(Clone)]
struct Account {
    way: [&'static str; 3],
    connection: Arc<Mutex<PgConnection>>,
}

impl Account {
    async fn connect(database: &str, way: [&'static str; 3]) -> Self {
        Self { way, connection: Arc::new(Mutex::new(PgConnection::connect(database).await.unwrap())) }
    }

    fn key(&self, part: &str) -> LockKey {
        lock_key!("account", self.way.join(", "), part).unwrap()
    }

    async fn deposit(self) -> sqlx::Result<()> {
        let (mut connection, way) = (self.connection.lock().await, self.way.join(", "));
        let mut tx = connection.begin().await?;
        let read = sqlx::query_scalar("SELECT balance FROM account WHERE way = $1").bind(&way);
        let balance: i32 = read.fetch_one(&mut *tx).await?;
        let write = sqlx::query("UPDATE account SET balance = $2 WHERE way = $1").bind(&way);
        write.bind(balance + 1).execute(&mut *tx).await?;
        tx.commit().await
    }
}

async fn request(route: MethodRouter) {
    let response = Router::new().route("/", route).oneshot(service::post("/")).await.unwrap();
    drop(to_bytes(response.into_body(), 100).await);
}

async fn enter(locker: Locker, account: Account) {
    let (key, entry) = (account.key("own"), account.way[0]);
    let keys = [key.clone(), account.key("other")];
    let deposit = move || account.clone().deposit();
    let locks = LockLayer::new(locker.clone(), key.clone());
    let handler = {
        let deposit = deposit.clone();
        post(async move || deposit().await.unwrap())
    };
    let move_handle = {
        let deposit = deposit.clone();
        async move |lock: HeldLock| drop(tokio::spawn(async move { (deposit().await, drop(lock)) }))
    };
    match entry {
        "handler" => request(handler.route_layer(locks)).await,
        "handler with two keys" => {
            request(handler.route_layer(LockLayer::from_fn(locker, async move || keys.to_vec()))).await
        }
        "handler with two layers" => {
            request(handler.route_layer(LockLayer::new(locker, keys[1].clone())).route_layer(locks)).await
        }
        "handler that moves its handle" => request(post(move_handle).route_layer(locks)).await,
        "handler that times out" => {
            let limited = async move || {
                timeout(MAX_HOLD, deposit()).await.map(drop).or(Err(StatusCode::GATEWAY_TIMEOUT))
            };
            request(post(limited).route_layer(locks)).await
        }
        "handler in tower's Timeout" => {
            let stack = ServiceBuilder::new().layer(locks).timeout(MAX_HOLD).service(handler);
            drop(stack.oneshot(service::post("/")).await)
        }
        "stream" => {
            let stream = async move || Body::from_stream(once(async move { deposit().await.map(|()| "ok") }));
            request(post(stream).route_layer(locks)).await
        }
        "with_lock" => drop(locker.with_lock(&key, |_| deposit()).await),
        "with_lock that moves its handle" => drop(locker.with_lock(&key, move_handle).await),
        "with_lock that times out a step" => drop(
            locker.with_lock_scoped(&key, async |held| timeout(MAX_HOLD, held.run(deposit())).await).await,
        ),
        "spawn_with_lock" => drop(locker.spawn_with_lock(&key, |_| deposit()).await),
        "with_lock_scoped" => drop(locker.with_lock_scoped(&key, |_| deposit()).await),
        "with_locks" => drop(locker.with_locks(&keys, |_| deposit()).await),
        "with_locks_scoped" => drop(locker.with_locks_scoped(&keys, |_| deposit()).await),
        "run_once" => drop(locker.run_once(&key, Duration::ZERO, |_| deposit()).await),
        "run_once_scoped" => drop(locker.run_once_scoped(&key, Duration::ZERO, |_| deposit()).await),
        "HeldLock::run" => drop(locker.acquire_unsupervised(&key).await.unwrap().held().run(deposit()).await),
        "leader" => locker.run_as_leader(&key, |leader| deposit().map_ok(move |()| leader.stand_by())).await,
        "leader that times out a step" => {
            let term = |leader: Leadership| {
                let step = deposit();
                async move {
                    drop(timeout(MAX_HOLD, leader.held().run(step)).await);
                    Ok::<_, String>(leader.leave())
                }
            };
            locker.run_as_leader(&key, term).await
        }
        "job" => {
            let schedule = Schedule::every(secs(3600)).unwrap();
            locker.run_on_schedule_for(&key, schedule, move |_| deposit()).await
        }
        _ => unreachable!("{entry}"),
    }
}

/// Starts the first deposit, with default settings apart from the TTL and `max_hold`.
async fn first(locker: Locker, account: Account) {
    let ([_, place, end], around) = (account.way, account.key("around"));
    let limited = LockSettings::builder().max_hold(MAX_HOLD).build().unwrap();
    let inner = if end == "max_hold" { locker.with_settings(limited) } else { locker.clone() };
    let work = Box::pin(enter(inner, account));
    match place {
        "alone" => work.await,
        "nested" => drop(locker.with_lock(&around, |_| work).await),
        "in work that times it out" => drop(locker.with_lock(&around, |_| timeout(MAX_HOLD, work)).await),
        _ => {
            let guard = locker.acquire_unsupervised(&around).await.unwrap();
            let _lost = guard.held().run(work).await;
        }
    }
}

/// Runs the first deposit on a runtime of its own, and ends it when `stop` is notified.
fn instance(redis: &str, database: &str, way: [&'static str; 3], start: &Barrier, stop: &Notify) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let account = Account::connect(database, way).await;
        let locker = redis_locker(redis, "bank:", ttl_and_wait(TTL, secs(60)));
        start.wait();
        let caller = tokio::spawn(first(locker.clone(), account.clone()));
        stop.notified().await;
        match way[2] {
            "caller leaves" => caller.abort(),
            "drain" => drop(locker.drain(Duration::ZERO).await),
            "runtime ends" => return,
            "key is lost" | "other key is lost" => {
                let key = account.key(if way[2] == "key is lost" { "own" } else { "other" });
                let holder = locker.holder(&key).await.unwrap().unwrap();
                locker.force_release(&key, holder.token().unwrap()).await.unwrap();
            }
            _ => {}
        }
        pending().await
    });
}

fn ways() -> Vec<[&'static str; 3]> {
    let table =
        ENTRIES.iter().flat_map(|entry| PLACES.map(|place| ENDS.map(|end| [*entry, place, end]))).flatten();
    // Nothing can protect work whose only lock is gone.
    table.filter(|way| way[1..] != ["alone", "key is lost"]).chain(OTHER_WAYS).collect()
}

#[tokio::test]
async fn no_deposit_is_lost_however_its_work_is_stopped_or_left_during_the_commit() {
    let (database, redis, ways) = (Postgres::start(), RedisServer::start().await, ways());
    let pool = PgPool::connect(&database.url).await.unwrap();
    let create = "CREATE TABLE account AS SELECT unnest($1::text[]) AS way, 0 AS balance";
    let names: Vec<_> = ways.iter().map(|way| way.join(", ")).collect();
    sqlx::query(create).bind(names).execute(&pool).await.unwrap();
    let mut commits = SlowCommits::after("UPDATE ON account", &database).await;

    let (start, mut stops) = (Arc::new(Barrier::new(ways.len() + 1)), Vec::new());
    for way in ways.clone() {
        let (redis, database, start) = (redis.url(), database.url.clone(), Arc::clone(&start));
        let stop = Arc::new(Notify::new());
        stops.push(Arc::clone(&stop));
        std::thread::spawn(move || instance(&redis, &database, way, &start, &stop));
    }
    let accounts = join_all(ways.iter().map(|way| Account::connect(&database.url, *way))).await;
    start.wait();
    commits.until_blocked(ways.len().try_into().unwrap()).await;
    sleep(MAX_HOLD).await;
    stops.iter().for_each(|stop| stop.notify_one());

    let second = redis_locker(&redis.url(), "bank:", ttl_and_wait(TTL, secs(60)));
    let deposits = accounts.into_iter().map(async |account| {
        let key = account.key(if account.way[1] == "alone" { "own" } else { "around" });
        second.with_lock(&key, |_| account.deposit()).await.unwrap().unwrap();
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
