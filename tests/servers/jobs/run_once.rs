//! `run_once` and `hold_at_least`: a lock stays held after its work has ended.

use std::convert::Infallible;
use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::redis_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker};

const HOUR: Duration = secs(3600);

/// Runs a job of 20 ms. Returns `false` if another instance runs it or has run it.
async fn runs(locker: &Locker, at_least: Duration) -> bool {
    let work = async |_held| {
        sleep(ms(20)).await;
        Ok::<_, Infallible>("done")
    };
    locker.run_once(&key("k"), at_least, work).await.unwrap().is_some()
}

#[tokio::test]
async fn job_does_not_rerun_if_redis_is_unreachable_when_it_finishes() {
    let redis = RedisServer::start().await;
    let instance =
        |url: &str| redis_locker(url, "", LockSettings::builder().ttl(secs(60)).command_timeout(secs(3)));
    let other = instance(&redis.url());
    for swallows in [true, false] {
        let proxy = Proxy::to(redis.addr()).await;
        let job = instance(&proxy.url())
            .run_once(&key("k"), HOUR, async |_held| {
                if swallows {
                    proxy.swallow(1);
                } else {
                    proxy.freeze();
                }
                Ok::<_, Infallible>("done")
            })
            .await;
        assert_eq!(job.unwrap(), Some(Ok("done")));
        assert!(!runs(&other, HOUR).await);
        proxy.close_all();
        proxy.unfreeze();
        eventually("the lock to be kept", secs(30), async || redis.pttl("k").await > 3_500_000).await;
        assert!(!runs(&other, HOUR).await);
        let () = redis.command(&["DEL", "k"]).await;
    }
}
