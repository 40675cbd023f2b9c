//! After 0.5 s of consecutive turns, a process leaves the lock free for rivals without an entry in the
//! queue. That pause is short, and keeps the order of the queue. Each locker stands for a process.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::instances::{Arrivals, instance, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{AcquireError, LockGuard, Locker};

/// A pause is due at a release this long after the end of the first turn.
const PAUSE_IS_DUE: Duration = ms(550);

/// Returns the second of two consecutive turns. The lock is handed over, so it is never free in between.
async fn second_turn(locker: &Locker) -> LockGuard {
    let k = key("k");
    let first = locker.acquire_unsupervised(&k).await.unwrap();
    let (second, released) = tokio::join!(biased; locker.acquire_unsupervised(&k), first.release());
    released.unwrap();
    second.unwrap()
}

/// A pause that is as long as two slow releases takes 0.5 s.
async fn granted_at_once(
    acquisition: impl Future<Output = Result<LockGuard, AcquireError>>,
) -> Result<LockGuard, String> {
    let start = Instant::now();
    let guard = acquisition.await.unwrap();
    if start.elapsed() < ms(250) { Ok(guard) } else { Err(format!("granted after {:?}", start.elapsed())) }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn try_acquire_succeeds_immediately_after_a_release_with_a_slow_reply() {
    check_in_one_of_four_rounds(async || {
        let redis = RedisServer::start().await;
        let proxy = Proxy::to(redis.addr()).await;
        let locker = instance(&proxy.url());
        let guard = second_turn(&locker).await;
        sleep(PAUSE_IS_DUE).await;
        proxy.delay_replies(ms(300));
        guard.release().await.unwrap();
        proxy.delay_replies(ms(0));
        granted_at_once(locker.try_guard(&key("k"))).await.map(drop)
    })
    .await;
}

/// The pause is due at the third release.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquire_succeeds_immediately_after_each_of_three_slow_releases() {
    check_in_one_of_four_rounds(async || {
        let redis = RedisServer::start().await;
        let proxy = Proxy::to(redis.addr()).await;
        let (locker, k) = (instance(&proxy.url()), key("k"));
        let mut guard = locker.acquire_unsupervised(&k).await.unwrap();
        for _ in 0..3 {
            proxy.delay_commands(ms(300));
            guard.release().await.unwrap();
            proxy.delay_commands(ms(0));
            guard = granted_at_once(locker.guard_within(&k, secs(10))).await?;
        }
        Ok(())
    })
    .await;
}

/// Instance 0 holds the lock until a pause is due. Requests arrive at the instances `before` its
/// release, and at those `after` it.
///
/// The lockers are new in each round, because one that was refused before behaves differently.
async fn check_order_over_a_pause(before: &[usize], after: &[usize]) {
    check_in_one_of_four_rounds(async || {
        let redis = RedisServer::start().await;
        let lockers = [(); 3].map(|()| instance(&redis.url()));
        for locker in &lockers {
            take_turn(locker, &key("other")).await;
        }
        let (guard, mut arrivals) = (second_turn(&lockers[0]).await, Arrivals::at(&key("k")));
        for &instance in before {
            arrivals.add_waiting(&lockers[instance]).await;
        }
        sleep(PAUSE_IS_DUE).await;
        guard.release().await.unwrap();
        after.iter().for_each(|&instance| arrivals.add(&lockers[instance]));
        arrivals.ran_in_order().await
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn local_waiter_does_not_overtake_an_older_remote_waiter_during_the_fairness_pause() {
    check_order_over_a_pause(&[1, 0], &[]).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiters_of_three_instances_keep_their_order_across_the_fairness_pause() {
    check_order_over_a_pause(&[1, 2, 0, 1], &[]).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn new_local_request_does_not_jump_the_queue_during_the_fairness_pause() {
    check_order_over_a_pause(&[1, 2], &[0]).await;
}
