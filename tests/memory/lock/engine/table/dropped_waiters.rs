//! Waiters of this process that are dropped before, during and after a handover.

use std::sync::Arc;

use test_support::doubles::cancellation::{SLOW, check_clean, drop_after};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use tokio::sync::Notify;
use tokio::time::sleep;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{HANDOVERS, WAITING};
use tower_redis_lock::{AcquireError, LockGuard, Locker};

/// A held lock, and a request of the same process that waits for it.
async fn holder_and_waiter(
    locker: &Locker,
    recorded: &Recorded,
) -> (LockGuard, Running<Result<LockGuard, AcquireError>>) {
    let guard = locker.acquire_unsupervised(&key("/k")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("/k")).await }
    });
    eventually("the waiter to wait", secs(5), async || recorded.sum(WAITING, &[]) == 1.0).await;
    (guard, waiter)
}

#[tokio::test(start_paused = true)]
async fn waiter_dropped_at_any_time_during_a_handover_leaves_no_lock() {
    for act in SLOW.into_iter().chain([Act::Do]) {
        for turns in 0..8 {
            let what = format!("{act:?}, dropped {turns} turns after the release began");
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.next(Op::HandOver, [act]);
            let locker = locker(store.clone(), quick().max_wait(secs(10)));
            let (guard, waiter) = holder_and_waiter(&locker, &recorded).await;
            let release = Running::start(guard.release());
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            drop(waiter);
            let _ = release.end().await;
            check_clean(&what, &store, &recorded, 2).await;
            let next = locker.acquire_unsupervised(&key("/k")).await;
            next.unwrap_or_else(|error| panic!("{what}: {error:?}")).release().await.unwrap();
        }
    }
}

/// The handover was carried out, its answer was lost, and the next holder was dropped.
#[tokio::test(start_paused = true)]
async fn waiter_dropped_during_an_unanswered_handover_leaves_no_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.next(Op::HandOver, [Act::LoseReply]);
    let locker = locker(store.clone(), quick().ttl(secs(60)).max_wait(secs(50)));
    let (guard, waiter) = holder_and_waiter(&locker, &recorded).await;
    let release = Running::start(guard.release());
    eventually("the handover to be sent", secs(5), async || store.count(Op::HandOver) == 1).await;
    drop(waiter);
    release.end().await.unwrap_err();
    // After every time limit, and before the TTL.
    tokio::time::sleep(secs(5)).await;
    assert!(store.is_free(&key("/k")));
    check_clean("after the clean-up", &store, &recorded, 2).await;
}

#[tokio::test(start_paused = true)]
async fn release_dropped_during_a_handover_leaves_the_lock_to_the_next_waiter() {
    for act in SLOW {
        for polls in 1..=5 {
            let what = format!("{act:?} dropped after {polls} polls");
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.next(Op::HandOver, [act]);
            let locker = locker(store.clone(), quick().max_wait(secs(10)));
            let (guard, waiter) = holder_and_waiter(&locker, &recorded).await;
            let _ended = drop_after(polls, guard.release()).await;
            let next = waiter.end().await.unwrap_or_else(|error| panic!("{what}: {error:?}"));
            tokio::time::sleep(secs(5)).await;
            assert_eq!(next.held().lost_reason(), None, "{what}: no clean-up releases it");
            assert!(!store.is_free(&key("/k")), "{what}");
            next.release().await.unwrap();
            check_clean(&what, &store, &recorded, 2).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_behind_a_dropped_one_acquire_the_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("/k")).await.unwrap();
    let third_holds = Arc::new(Notify::new());
    let mut waiters: Vec<_> = (0..20)
        .map(|index| {
            let (locker, third_holds) = (locker.clone(), Arc::clone(&third_holds));
            Some(Running::start(async move {
                let guard = locker.acquire_unsupervised(&key("/k")).await?;
                if index == 2 {
                    third_holds.notify_one();
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(ms(100)).await;
                let _counted = guard.release().await;
                Ok::<_, AcquireError>(())
            }))
        })
        .collect();
    eventually("all to wait", secs(5), async || recorded.sum(WAITING, &[]) == 20.0).await;
    // The first, the last, and some in between; one of them while it holds the lock.
    for index in [0, 4, 5, 19] {
        waiters[index] = None;
    }
    guard.release().await.unwrap();
    third_holds.notified().await;
    waiters[2] = None;
    for waiter in waiters.into_iter().flatten() {
        waiter.end().await.expect("the lock");
    }
    check_clean("after all waiters", &store, &recorded, 21).await;
    assert_eq!(recorded.acquisitions("cancelled"), 4.0);
    assert!(recorded.sum(HANDOVERS, &[]) > 0.0);
}

#[tokio::test(start_paused = true)]
async fn lock_handed_over_to_a_dropped_waiter_with_a_longer_ttl_is_free_after_an_outage() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let long = quick().ttl(secs(600)).max_wait(secs(60)).build().unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.with_settings(long);
        async move { locker.acquire_unsupervised(&key("k")).await.map(drop) }
    });
    sleep(ms(10)).await;
    store.next(Op::HandOver, [Act::LateReply(ms(100))]);
    for op in [Op::Release, Op::CleanUp] {
        store.always(op, Act::Fail(StoreErrorKind::Connect));
    }
    let release = Running::start(guard.release());
    sleep(ms(10)).await;
    drop(waiter);
    release.end().await.unwrap();
    sleep(secs(10)).await;
    assert!(!store.is_free(&key("k")));
    for op in [Op::Release, Op::CleanUp] {
        store.always(op, Act::Do);
    }
    sleep(secs(1)).await;
    assert!(store.is_free(&key("k")));
}
