//! Releasing a lock.

use test_support::doubles::key;
use test_support::eventually::secs;
use test_support::lockers::redis_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{LockSettings, LostReason};

#[tokio::test]
async fn lock_past_max_hold_is_released_even_if_its_first_acquire_reply_was_lost() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = LockSettings::builder().ttl(secs(30)).max_hold(secs(3)).command_timeout(secs(10));
    let locker = redis_locker(&proxy.url(), "", settings.max_wait(secs(10)));
    proxy.swallow_replies_to("SET", 1);
    let name = key("k");
    let (guard, ()) = tokio::join!(locker.acquire_unsupervised(&name), async {
        redis.until_key("k").await;
        proxy.close_all();
    });
    let guard = guard.unwrap();
    assert_eq!(guard.held().lost().await, LostReason::MaxHold);
    drop(guard);
    redis.until_no_key("k", secs(10)).await;
}
