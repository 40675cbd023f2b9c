//! "A lock without HTTP" in `guide/jobs.md`.

use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{LockError, Locker, lock_key};

use super::{End, Work, other_process};

async fn archive(locker: &Locker) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    test_support::recipe!("guide/jobs.md", "archive_order(42)");
    Ok(())
}

async fn archive_order(_id: u64) -> std::io::Result<()> {
    Work::run().await
}

const KEY: &str = "shop:order:42";

#[tokio::test]
async fn archive_fails_while_a_killed_process_holds_the_key_and_while_redis_is_down() {
    if let Some(url) = other_process::url() {
        return archive(&tolerant_locker(&url, "shop:")).await.unwrap();
    }
    let mut redis = RedisServer::start().await;
    other_process::holding(&redis, KEY).await.kill();
    let locker = tolerant_locker(&redis.url(), "shop:");
    let is_busy = async || archive(&locker).await.unwrap_err().downcast::<LockError>().unwrap().is_busy();
    assert!(is_busy().await);
    redis.kill();
    assert!(!is_busy().await);
    assert_eq!(Work::started(), 0);
}

#[tokio::test]
async fn archive_fails_after_an_error_a_panic_or_a_redis_restart_and_a_retry_succeeds() {
    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    let start = |locker: Locker| Running::start(async move { archive(&locker).await });
    Work::end(End::Error);
    assert_eq!(archive(&locker).await.unwrap_err().to_string(), "the work has failed");
    Work::end(End::Panic);
    assert!(tokio::spawn(start(locker.clone()).end()).await.unwrap_err().is_panic());
    redis.until_no_key(KEY, secs(20)).await;

    let interrupted = start(locker.clone());
    Work::until_started(3).await;
    redis.restart().await;
    assert!(interrupted.end().await.is_err());
    Work::end(End::Success);
    eventually("a retry", secs(20), async || archive(&locker).await.is_ok()).await;
    assert_eq!(Work::started(), 4);
}
