//! Locks whose runtime ends or is blocked, in real time.

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;

/// The process is paused before the command is written. Redis then grants the lock too late.
#[tokio::test]
async fn lock_that_is_granted_during_a_pause_of_the_runtime_is_acquired_again() {
    let redis = RedisServer::start().await;
    let locker = redis_locker(&redis.url(), "", ttl_and_wait(secs(4), ms(0)).command_timeout(ms(500)));
    locker.acquire(&key("k")).await.unwrap().release().await.unwrap();
    let k = key("k");
    let pause = async { std::thread::sleep(secs(4)) };
    let (late, ()) = tokio::join!(locker.acquire(&k), pause);
    // The lock from before the pause was taken back, so this is a new one.
    assert!(late.unwrap().held().remaining() > secs(2));
    eventually("the lock to be free", secs(2), async || locker.holder(&k).await.unwrap().is_none()).await;
}
