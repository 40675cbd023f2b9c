//! Locks whose runtime ends or is blocked, in real time.

use futures_util::FutureExt;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, tolerant_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::stalls::Stalls;
use tower_redis_lock::telemetry::names::STORE_DELAYED;

/// The process is paused before the command is written. Redis then grants the lock too late.
#[tokio::test]
async fn lock_granted_while_the_runtime_is_blocked_is_reacquired_with_a_fresh_ttl() {
    let redis = RedisServer::start().await;
    let locker = redis_locker(&redis.url(), "", ttl_and_wait(secs(10), ms(0)).command_timeout(secs(2)));
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    let k = key("k");
    let pause = async { std::thread::sleep(secs(10)) };
    let (late, ()) = tokio::join!(locker.acquire_unsupervised(&k), pause);
    // The lock from before the pause was taken back, so this is a new one.
    assert!(late.unwrap().held().remaining() > secs(5));
    eventually("the lock to be free", secs(5), async || locker.holder(&k).await.unwrap().is_none()).await;
}

/// A runtime drops its tasks in no fixed order. Slow destructors widen the time in which it has
/// closed its connection, but has not ended yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn short_lived_runtimes_on_four_threads_are_not_mistaken_for_a_failover() {
    struct SlowDrop;
    impl Drop for SlowDrop {
        fn drop(&mut self) {
            std::thread::sleep(ms(fastrand::u64(..2)));
        }
    }
    let redis = RedisServer::start_aged().await;
    let locker = tolerant_locker(&redis.url(), "p:");
    let lock_and_end = async |name: String| {
        for _ in 0..fastrand::u8(..8) {
            let slow = SlowDrop;
            tokio::spawn(async move { (slow, std::future::pending::<()>().await) });
        }
        locker.acquire_unsupervised(&key(&name)).await.unwrap().release().await.unwrap();
        // Some runtimes end with an attempt in flight.
        if fastrand::bool() {
            drop(locker.acquire_unsupervised(&key(&name)).now_or_never());
        }
    };
    let run_thread = |thread| {
        let recorded = Recorded::start();
        for round in 0..15 {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(lock_and_end(format!("{thread}-{round}")));
        }
        recorded.sum(STORE_DELAYED, &[])
    };
    // A thread that does not run for 250 ms looks like a silent server, and does cause the delay.
    let delayed = || {
        std::thread::scope(|scope| {
            [0, 1, 2, 3]
                .map(|thread| scope.spawn(move || run_thread(thread)))
                .map(|ended| ended.join().unwrap())
        })
    };
    check_in_one_of_four_rounds(async || {
        let stalls = Stalls::measure();
        let delays = tokio::task::block_in_place(delayed);
        if delays == [0.0; 4] { Ok(()) } else { Err(stalls.excuse(ms(250), &format!("delays: {delays:?}"))) }
    })
    .await;
}
