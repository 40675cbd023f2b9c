//! The process is paused for longer than `command_timeout`, between two commands of one attempt.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::instances::take_turn;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{AcquireError, KeeperMode, LockSettings, Locker, RedisStore};

const TIMEOUT: Duration = secs(4);

#[tokio::test]
async fn process_pause_while_acquiring_a_held_lock_returns_contended_not_a_redis_timeout() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let proxy = Proxy::to(redis.addr()).await;
    let settings = LockSettings::builder().command_timeout(TIMEOUT).build().unwrap();
    let builder = Locker::builder(RedisStore::new(&proxy.url()).unwrap(), "p:");
    let (locker, key) = (builder.settings(settings).keeper(KeeperMode::Task).build().unwrap(), key("k"));
    take_turn(&locker, &key).await;
    redis.rival_takes("p:k").await;
    // Even a timeout of zero lasts for a timer's tick, in which a nearby server can answer.
    proxy.delay_replies(ms(20));

    let mut request = pin!(locker.try_guard(&key));
    assert!(request.as_mut().now_or_never().is_none());
    std::thread::sleep(TIMEOUT + ms(100));
    let result = request.await;
    assert!(matches!(result, Err(AcquireError::Contended(_))), "{result:?}");
    assert_eq!(logged.lines_with("no answer"), [""; 0]);
}
