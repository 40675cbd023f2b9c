//! A lock that one process acquires continuously is still available to others.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::lockers::{redis_locker, tolerant, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::Locker;

use crate::scenarios::fairness::{NEVER_WAITS, PATIENT, WAITS_FOR_A_MILLISECOND, busy_client, longest_wait};

/// In real time, the waits depend on how busy the machine is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_is_not_starved_by_a_busy_process_on_redis() {
    let redis = RedisServer::start().await;
    for (busy_clients, max_wait) in
        [(8, PATIENT), (1, PATIENT), (1, NEVER_WAITS), (4, NEVER_WAITS), (4, WAITS_FOR_A_MILLISECOND)]
    {
        let [busy, other] = [(); 2].map(|()| tolerant_locker(&redis.url(), ""));
        let _busy: Vec<_> = (0..busy_clients).map(|_| busy_client(&busy, max_wait)).collect();
        longest_wait(&other, 5).await;
    }
}

/// The number of times that a client acquired the lock, and its longest wait.
#[derive(Clone, Copy, Debug, Default)]
struct Turns {
    count: usize,
    longest: Duration,
}

async fn locker_behind(proxy: &Proxy, one_way: Duration) -> Locker {
    proxy.delay_commands(one_way);
    proxy.delay_replies(one_way);
    redis_locker(&proxy.url(), "", tolerant().max_wait(secs(20)))
}

/// One or two holders at a time, for long enough that the lock is rarely free.
fn client_of_limit(limit: u8, locker: Locker, end: Instant) -> Running<Turns> {
    let key = key("k").at_most(limit.try_into().unwrap());
    Running::start(async move {
        let mut turns = Turns::default();
        while Instant::now() < end {
            let start = Instant::now();
            let guard = locker.acquire_unsupervised(&key).await.expect("the lock within max_wait");
            turns = Turns { count: turns.count + 1, longest: turns.longest.max(start.elapsed()) };
            sleep(ms(50)).await;
            let _late = guard.release().await;
        }
        turns
    })
}

/// The limit is higher than the documented one, because the machine may be busy.
/// Without fairness, the wait is 8 s.
async fn check_other_process_gets_turns(busy_clients: usize, one_way: Duration, limit: u8) {
    let redis = RedisServer::start().await;
    let (near, far) = (Proxy::to(redis.addr()).await, Proxy::to(redis.addr()).await);
    let busy = locker_behind(&near, one_way).await;
    let other = locker_behind(&far, one_way).await;
    let end = Instant::now() + secs(8);
    let busy: Vec<_> = (0..busy_clients).map(|_| client_of_limit(limit, busy.clone(), end)).collect();
    let other = client_of_limit(limit, other, end).end().await;
    let busy = ends(busy).await;
    assert!(other.longest < secs(6), "{busy_clients} busy clients, {one_way:?} one way: {other:?}");
    assert!(other.count >= 2, "{other:?} beside {busy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn client_is_not_starved_by_another_process_that_saturates_a_semaphore() {
    tokio::join!(
        check_other_process_gets_turns(1, ms(1), 1),
        check_other_process_gets_turns(4, ms(1), 1),
        check_other_process_gets_turns(8, ms(2), 2),
    );
}
