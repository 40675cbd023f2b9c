//! The examples of `Locker::single_flight`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use test_support::eventually::{eventually, secs};
use test_support::lockers::{redis_locker, tolerant_locker};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{ConfigError, LockSettings, Locker, OnLost, lock_key};

use super::{End, Work, other_process};

test_support::recipe!("src/jobs/single_flight.rs", "fn for_token");
test_support::recipe!("src/jobs/single_flight.rs", "const FILL_LIMIT");

/// The recipes rely on the default, which `tolerant_locker` replaces by a choice.
pub(super) fn with_default_wait(url: &str) -> Locker {
    redis_locker(url, "shop:", LockSettings::builder().command_timeout(secs(5)))
}

async fn compute_prices() -> std::io::Result<String> {
    Work::run().await.map(|()| "9.99".to_owned())
}

/// Kills the process that fills the cache after 6 s, while 20 callers wait. The next fill takes 6 s
/// too. `instance` gets the URL of Redis, and returns a function that reads the prices.
pub(super) async fn check_waiters_survive_a_late_crash<F>(instance: impl AsyncFnOnce(&str) -> F)
where
    F: AsyncFn() -> Result<String, BoxError>,
{
    const KEY: &str = "shop:prices";
    if let Some(url) = other_process::url() {
        let read_prices = instance(&url).await;
        return drop(read_prices().await);
    }
    let redis = RedisServer::start().await;
    let read_prices = instance(&redis.url()).await;
    let mut holder = other_process::holding(&redis, KEY).await;
    let ttl = redis.pttl(KEY).await.to_string();
    let crash = async {
        sleep(secs(6)).await;
        holder.kill();
        // The worst case: the lock was renewed just before the crash.
        let () = redis.command(&["PEXPIRE", KEY, &ttl]).await;
        Work::until_started(1).await;
        sleep(secs(6)).await;
        Work::end(End::Success);
    };
    let waiters = join_all((0..20).map(async |_| assert_eq!(read_prices().await.unwrap(), "9.99")));
    tokio::join!(crash, waiters);
    assert_eq!(Work::started(), 1);
}

#[tokio::test]
async fn callers_of_single_flight_survive_a_crash_late_in_the_fill() {
    check_waiters_survive_a_late_crash(async |url| {
        let (locker, cache) = (for_prices(&with_default_wait(url)).unwrap(), Arc::default());
        async move || prices(&locker, &cache).await
    })
    .await;
}

#[tokio::test]
async fn callers_with_the_locker_for_tokens_survive_a_crash_late_in_the_fill() {
    static CACHE: OnceLock<String> = OnceLock::new();
    check_waiters_survive_a_late_crash(async |url| {
        let locker = for_token(&with_default_wait(url), secs(10)).unwrap();
        async move || {
            let look_up = async || Ok(CACHE.get().cloned());
            let fill = async |_| compute_prices().await.map(|prices| CACHE.get_or_init(|| prices).clone());
            Ok(locker.single_flight(&lock_key!("prices")?, look_up, fill).await??)
        }
    })
    .await;
}

#[tokio::test]
async fn example_fills_the_cache_after_a_panic_and_a_redis_restart() {
    let (mut redis, before) = (RedisServer::start().await, Work::started());
    let instance: (_, Arc<OnceLock<_>>) =
        (for_prices(&tolerant_locker(&redis.url(), "shop:")).unwrap(), Arc::default());
    let request = || {
        let (locker, cache) = instance.clone();
        Running::start(async move { prices(&locker, &cache).await })
    };
    Work::end(End::Panic);
    assert!(tokio::spawn(request().end()).await.unwrap_err().is_panic());
    redis.until_no_key("shop:prices", secs(20)).await;

    let interrupted = request();
    Work::until_started(before + 2).await;
    redis.restart().await;
    assert!(interrupted.end().await.is_err());
    Work::end(End::Success);
    eventually("a fill", secs(20), async || request().end().await.is_ok()).await;
    assert_eq!(instance.1.get().unwrap(), "9.99");
}
