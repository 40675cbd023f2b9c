//! Keys with a limit: one holder per place, across all instances.

use std::num::NonZeroU8;

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::redis_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::{LockKey, LockSettings};

fn limited(limit: u8) -> LockKey {
    key("k").at_most(NonZeroU8::new(limit).unwrap())
}

/// The end of a hold whose first attempt arrives later.
#[derive(Clone, Copy, PartialEq)]
enum End {
    Released,
    KeptForAnHour,
    /// The release was not answered, so it is repeated in the background.
    KeptForAnHourByCleanUp,
}

async fn check_late_attempt(end: End) {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = LockSettings::builder().ttl(secs(30)).max_wait(secs(20)).command_timeout(secs(2));
    let [direct, delayed] = [redis.url(), proxy.url()].map(|url| redis_locker(&url, "", settings.clone()));
    let taken = async || redis.keys("*k*").await.len();
    let kept = usize::from(end != End::Released);
    // Connects, so that only the command is late.
    delayed.acquire_unsupervised(&limited(3)).await.unwrap().release().await.unwrap();
    let blocking = direct.acquire_unsupervised(&limited(3)).await.unwrap();
    // The attempt is repeated on a new connection after 1.2 s.
    proxy.delay_commands(secs(6));
    let arrival = sleep(ms(6500));
    let acquiring = Running::start(async move { delayed.acquire_unsupervised(&limited(3)).await.unwrap() });
    sleep(ms(500)).await;
    proxy.delay_commands(ms(0));
    // The second attempt gets the second place. Then the first attempt arrives, and finds the first place free.
    let guard = acquiring.end().await;
    assert_eq!(guard.held().key(), &limited(3).places()[1]);
    if end != End::Released {
        guard.held().hold_at_least(secs(3600));
    }
    if end == End::KeptForAnHourByCleanUp {
        proxy.freeze();
        guard.release().await.unwrap_err();
        proxy.unfreeze();
    } else {
        guard.release().await.unwrap();
    }
    blocking.release().await.unwrap();
    assert_eq!(taken().await, kept);
    arrival.await;
    eventually("the late place to be free", secs(10), async || taken().await == kept).await;
    let second = limited(3).places()[1].to_string();
    assert_eq!(redis.pttl(&second).await > 3_500_000, end != End::Released);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn semaphore_acquire_command_that_arrives_after_the_release_leaks_no_place() {
    tokio::join!(
        check_late_attempt(End::Released),
        check_late_attempt(End::KeptForAnHour),
        check_late_attempt(End::KeptForAnHourByCleanUp),
    );
}
