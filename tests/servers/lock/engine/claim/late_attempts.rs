//! An attempt that the kernel or a proxy delivers after its connection was given up leaves no lock.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::guards::Guards;
use test_support::lockers::redis_locker;
use test_support::proxy::{Connection, Proxy};
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{LockKey, LockSettings, Locker};

/// Longer than a cleanup that gives up after a few timeouts.
const LATE: Duration = secs(2);
/// The promised 2 s with room for a busy machine. The TTL is 30 s.
const FREE_WITHIN: Duration = secs(12);

/// A locker with the default time limit of commands, whose connection is open and whose
/// scripts Redis knows.
async fn warm_locker(proxy: &Proxy) -> Locker {
    let locker = redis_locker(&proxy.url(), "p:", LockSettings::builder().max_wait(secs(10)));
    for key in [key("warm"), key("warm"), with_limit("warm")] {
        locker.with_lock(&key, async |_| ()).await.unwrap();
    }
    locker
}

/// A key that is acquired by a script.
fn with_limit(text: &str) -> LockKey {
    key(text).at_most(2.try_into().unwrap())
}

/// Delivers the attempt that was held back, and checks that its token is removed.
async fn check_late_token_is_removed(redis: &RedisServer, proxy: &Proxy) {
    let monitor = redis.monitor().await;
    assert_eq!(proxy.deliver_held_back().await.len(), 1);
    monitor.catch_up(redis).await;
    assert!(!monitor.commands_on("SET", "p:k").is_empty(), "the late attempt has stored its token");
    redis.until_no_key("p:k", FREE_WITHIN).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquire_command_delayed_by_2_s_of_packet_loss_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let (locker, key) = (warm_locker(&proxy).await, key("k"));
    let monitor = redis.monitor().await;
    let network_works_again = proxy.lose_packets(secs(2));
    let (locked, ()) = tokio::join!(locker.with_lock(&key, async |_| ()), network_works_again);
    locked.expect("a new connection works");
    eventually("the lost attempt to arrive", secs(10), async || monitor.commands_on("SET", "p:k").len() > 1)
        .await;
    redis.until_no_key("p:k", FREE_WITHIN).await;
}

#[tokio::test]
async fn failed_acquire_command_that_reaches_redis_after_its_connection_closed_leaves_no_lock() {
    let redis = RedisServer::start_aged().await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = warm_locker(&proxy).await;
    proxy.hold_back("p:k", Connection::Closes);
    proxy.refuse();
    locker.try_guard(&key("k")).await.unwrap_err();
    proxy.accept_again();
    sleep(LATE).await;
    check_late_token_is_removed(&redis, &proxy).await;
}

/// The first attempt is held back. The second one gets the lock on a new connection, and releases it.
async fn check_retried(key: LockKey, connection: Connection) {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = warm_locker(&proxy).await;
    proxy.hold_back("p:k", connection);
    locker.with_lock(&key, async |_| ()).await.unwrap();
    redis.until_no_key("p:k", FREE_WITHIN).await;
    sleep(LATE).await;
    if connection == Connection::StaysOpen {
        // The commands behind the attempt are lost.
        proxy.close_all();
    }
    check_late_token_is_removed(&redis, &proxy).await;
}

#[tokio::test]
async fn retried_set_that_arrives_after_its_connection_was_closed_leaves_no_lock() {
    check_retried(key("k"), Connection::Closes).await;
}

#[tokio::test]
async fn retried_set_that_arrives_after_its_connection_was_replaced_leaves_no_lock() {
    check_retried(key("k"), Connection::StaysOpen).await;
}

#[tokio::test]
async fn retried_script_that_arrives_after_its_connection_was_closed_leaves_no_lock() {
    check_retried(with_limit("k"), Connection::Closes).await;
}
