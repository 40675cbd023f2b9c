//! Runs the recipes of `guide/jobs.md`.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Path, State};
use axum::response::IntoResponse;
use parking_lot::Mutex;
use tokio::time::sleep;
use tower_redis_lock::{
    AcquireError, ConfigError, HeldLock, KeyError, LockError, Locker, MemoryStore, OnLost, RedisStore,
    Rejection, lock_key,
};

use super::guide::check_is_pasted;
use crate::support::eventually::{eventually, secs};
use crate::support::redis_server::RedisServer;
use crate::support::running::Running;

#[test]
fn recipes_are_those_of_the_guide() {
    for recipe in ["State(locker)", "fn bill_every_hour", "fn for_token"] {
        check_is_pasted(include_str!("../../../guide/jobs.md"), recipe, include_str!("jobs_guide.rs"));
    }
}

async fn archive(State(locker): State<Locker>, Path(id): Path<u64>) -> Result<(), Rejection> {
    locker.with_lock(&lock_key!("order", id)?, |_held| async { /* the work */ }).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn handler_answers_a_busy_lock_with_409_and_retry_after() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let guard = locker.acquire(&lock_key!("order", 42).unwrap()).await.unwrap();
    let response = archive(State(locker.clone()), Path(42)).await.into_response();
    assert_eq!(response.status(), 409);
    assert_eq!(response.headers()["retry-after"], "1");
    guard.release().await.unwrap();
    assert_eq!(archive(State(locker), Path(42)).await.into_response().status(), 200);
}

const HOUR: Duration = Duration::from_secs(3600);

async fn bill_every_hour(locker: Locker) -> Result<(), KeyError> {
    let running = lock_key!("bills", "running")?;
    loop {
        match locker.try_with_lock(&running, |_held| bill_if_due(&locker)).await {
            Ok(Some(Ok(())) | None) => {} // done, or running on another instance
            Ok(Some(Err(error))) => eprintln!("billing failed: {error}"),
            Err(LockError::Acquire(AcquireError::ShuttingDown)) => return Ok(()),
            Err(error) => eprintln!("billing postponed: {error}"),
        }
        sleep(HOUR / 60).await;
    }
}

async fn bill_if_due(locker: &Locker) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let hour = UNIX_EPOCH.elapsed()?.as_secs() / HOUR.as_secs();
    let key = lock_key!("bills", hour)?;
    if let Some(result) = locker.run_once(&key, 2 * HOUR, |_held| send_bills()).await? {
        result?; // it ran here
    }
    Ok(())
}

async fn send_bills() -> std::io::Result<()> {
    Ok(())
}

#[tokio::test]
async fn hourly_loop_records_its_run_and_ends_after_a_drain() {
    let redis = RedisServer::start().await;
    let locker = Locker::new(RedisStore::new(&redis.url()).unwrap(), "shop:").unwrap();
    let billing = Running::start(bill_every_hour(locker.clone()));
    let is_recorded = async || redis.keys("shop:bills:[0-9]*").await.iter().any(|(_, ms)| *ms > 7_000_000);
    eventually("a run that is kept for 2 hours", secs(10), is_recorded).await;
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    assert_eq!(redis.get("shop:bills:running").await, None);
    // Skips the minute until the next attempt.
    tokio::time::pause();
    tokio::time::timeout(secs(120), billing.end()).await.unwrap().unwrap();
}

type Error = Box<dyn std::error::Error + Send + Sync>;

fn for_token(locker: &Locker, fill_limit: Duration) -> Result<Locker, ConfigError> {
    let max_wait = locker.settings().ttl() + fill_limit;
    let settings = locker.settings().to_builder().on_lost(OnLost::Notify).max_wait(max_wait).build()?;
    Ok(locker.with_name("token").with_settings(settings))
}

/// Returns what the database contains afterwards.
async fn refresh_token_while_redis_restarts(configure: fn(Locker) -> Locker) -> Option<&'static str> {
    let mut redis = RedisServer::start().await;
    let locker = configure(Locker::new(RedisStore::new(&redis.url()).unwrap(), "shop:").unwrap());
    let database = Arc::new(Mutex::new(None));
    let (started, has_started) = tokio::sync::oneshot::channel();
    let look_up = || async { Ok::<_, Error>(*database.lock()) };
    let stored = Arc::clone(&database);
    let refresh = |held: HeldLock| async move {
        started.send(()).unwrap();
        held.lost().await;
        sleep(Duration::from_millis(1)).await; // a fill that is stopped ends here at the latest
        Ok(*stored.lock().insert("new token"))
    };
    let restart = async {
        has_started.await.unwrap();
        redis.restart().await;
    };
    let key = lock_key!("token").unwrap();
    let (token, ()) = tokio::join!(locker.single_flight_to_end(&key, secs(60), look_up, refresh), restart);
    let stored = *database.lock();
    assert_eq!(token.ok().map(Result::unwrap), stored);
    stored
}

#[tokio::test]
async fn token_survives_a_restart_of_redis_only_with_the_recipe() {
    let (with_recipe, by_default) = tokio::join!(
        refresh_token_while_redis_restarts(|locker| for_token(&locker, secs(60)).unwrap()),
        refresh_token_while_redis_restarts(|locker| locker),
    );
    assert_eq!((with_recipe, by_default), (Some("new token"), None));
}
