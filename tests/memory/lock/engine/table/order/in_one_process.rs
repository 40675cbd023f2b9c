//! Requests of one process for the same lock.

use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;
use test_support::doubles::Tune;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::{Instant, advance, sleep};
use tower_redis_lock::store::Release;
use tower_redis_lock::telemetry::names::{CONTENTION, HANDOVERS, QUEUE_DEPTH, WAITING};
use tower_redis_lock::{AcquireError, LockError, LockSettings, Locker, LostReason};

/// Starts a waiter. When it has the lock, it records its name and holds the lock for 10 ms.
async fn wait_as(
    name: usize,
    locker: &Locker,
    inside: &Arc<Mutex<Vec<usize>>>,
) -> Running<Result<(), AcquireError>> {
    let (locker, inside) = (locker.clone(), Arc::clone(inside));
    let waiter = Running::start(async move {
        let guard = locker.acquire_unsupervised(&key("k")).await?;
        inside.lock().push(name);
        sleep(ms(10)).await;
        guard.release().await.expect("a healthy store");
        Ok(())
    });
    // Lets it wait before the next one starts.
    tokio::task::yield_now().await;
    waiter
}

#[tokio::test(start_paused = true)]
async fn waiters_acquire_in_arrival_order_with_one_store_command_each() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let inside = Arc::default();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let mut waiters = Vec::new();
    for name in 0..20 {
        waiters.push(wait_as(name, &locker, &inside).await);
    }
    sleep(secs(1)).await;
    assert_eq!(store.count(Op::Acquire), 1, "waiting costs no command");
    let start = Instant::now();
    guard.release().await.unwrap();
    for waiter in waiters {
        waiter.end().await.unwrap();
    }
    assert_eq!(*inside.lock(), (0..20).collect::<Vec<_>>());
    assert!(start.elapsed() <= ms(20 * 10 + 25), "no pause between turns: {:?}", start.elapsed());
    assert_eq!((store.count(Op::Acquire), store.count(Op::HandOver), store.count(Op::Release)), (1, 20, 1));
    assert_eq!(recorded.sum(HANDOVERS, &[]), 20.0);
    assert_eq!(recorded.sum(CONTENTION, &[]), 20.0);
    assert_eq!(recorded.sum(&format!("{QUEUE_DEPTH}_count"), &[]), 20.0);
    recorded.check_settled(21).await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn other_process_gets_the_lock_after_the_local_handover_limit_is_reached() {
    let store = ScriptedStore::new();
    let ours = locker(store.clone(), quick().max_wait(secs(60)).hand_over(5, secs(60)));
    let inside = Arc::default();
    let guard = ours.acquire_unsupervised(&key("k")).await.unwrap();
    let mut waiters = Vec::new();
    for name in 0..30 {
        waiters.push(wait_as(name, &ours, &inside).await);
    }
    let other = locker(store.clone(), quick().max_wait(secs(60)).retry(ms(1), ms(1)));
    let theirs = Running::start({
        let inside = Arc::clone(&inside);
        async move {
            let guard = other.acquire_unsupervised(&key("k")).await.unwrap();
            inside.lock().push(usize::MAX);
            guard.release().await.unwrap();
        }
    });
    guard.release().await.unwrap();
    theirs.end().await;
    let turn = inside.lock().iter().position(|name| *name == usize::MAX).unwrap();
    assert!(turn <= 11, "the other process waited for {turn} turns");
    for waiter in waiters {
        waiter.end().await.unwrap();
    }
    let mut order = inside.lock().clone();
    order.retain(|name| *name != usize::MAX);
    assert_eq!(order, (0..30).collect::<Vec<_>>(), "in order of arrival");
}

#[tokio::test(start_paused = true)]
async fn lock_is_released_instead_of_handed_over_if_an_acquire_reply_was_lost() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    store.next(Op::Acquire, [Act::LoseReply]);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = wait_as(1, &locker, &Arc::default()).await;
    guard.release().await.unwrap();
    waiter.end().await.unwrap();
    assert_eq!((store.count(Op::HandOver), store.count(Op::Release)), (0, 2));
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn waiter_behind_a_holder_of_its_process_is_refused_exactly_after_max_wait() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(ms(700)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let start = Instant::now();
    let error = locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    let waited = start.elapsed();
    assert!(waited >= ms(700) && waited <= ms(702), "{waited:?}");
    match error {
        AcquireError::Contended(contended) => {
            let remaining = contended.remaining().expect("the remaining time of the holder");
            assert!(remaining > secs(1) && remaining <= secs(3), "{remaining:?}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(store.count(Op::Acquire), 1);
    guard.release().await.unwrap();
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn non_waiting_request_for_a_locally_held_lock_is_refused_without_a_store_command() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    for _ in 0..100 {
        assert!(matches!(locker.acquire_unsupervised(&key("k")).await, Err(AcquireError::Contended(_))));
    }
    assert_eq!(store.count(Op::Acquire), 1);
}

#[tokio::test(start_paused = true)]
async fn contention_error_reports_zero_remaining_time_while_the_lock_is_being_released() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    store.next(Op::Release, [Act::Slow(ms(200))]);
    let release = Running::start(guard.release());
    tokio::task::yield_now().await;
    match locker.try_guard(&key("k")).await {
        Err(AcquireError::Contended(contended)) => assert_eq!(contended.remaining(), Some(ms(0))),
        other => panic!("{other:?}"),
    }
    release.end().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_immediately_if_the_wait_queue_is_full() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)).max_waiters(3));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let other = locker.acquire_unsupervised(&key("other")).await.unwrap();
    let start = |name: &'static str| {
        let locker = locker.clone();
        Running::start(async move { locker.acquire_unsupervised(&key(name)).await.map(drop) })
    };
    let waiters = [start("k"), start("k"), start("k"), start("other")];
    eventually("four waiters", secs(5), async || recorded.sum(WAITING, &[]) == 4.0).await;
    let now = Instant::now();
    let refused = locker.acquire_unsupervised(&key("k")).await;
    assert!(matches!(refused, Err(AcquireError::QueueFull)), "{refused:?}");
    assert_eq!((locker.hot_keys()[0].count(), recorded.sum(CONTENTION, &[])), (4, 5.0));
    locker
        .acquire_unsupervised(&key("free"))
        .await
        .expect("a free lock needs no place in a queue")
        .release()
        .await
        .unwrap();
    assert_eq!(now.elapsed(), ms(0));
    guard.release().await.unwrap();
    other.release().await.unwrap();
    for waiter in waiters {
        waiter.end().await.unwrap();
    }
    assert_eq!(recorded.acquisitions("queue_full"), 1.0);
    recorded.check_settled(8).await;
}

#[tokio::test(start_paused = true)]
async fn next_waiter_acquires_a_lost_lock_when_its_new_owner_releases_it() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let inside = Arc::default();
    let waiter = wait_as(1, &locker, &inside).await;
    let rival = store.take_over(&key("k"));
    guard.held().lost().await;
    sleep(secs(5)).await;
    assert!(!waiter.has_ended(), "another owner holds the lock");
    store.free_as(&key("k"), &rival);
    waiter.end().await.unwrap();
    drop(guard);
    recorded.check_settled(2).await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn waiter_that_times_out_behind_a_slow_acquire_gets_a_contended_error() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(200)));
    let locker = locker(store.clone(), quick().max_wait(secs(1)));
    let first = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await }
    });
    sleep(ms(50)).await;
    for wait in [std::time::Duration::from_nanos(1), ms(20)] {
        let error = locker.guard_within(&key("k"), wait).await.unwrap_err();
        assert!(matches!(error, AcquireError::Contended(_)), "{wait:?}: {error:?}");
    }
    drop(first.end().await.unwrap());
}

/// Polls an acquisition until it waits, and then not again.
async fn parked(locker: &Locker) -> impl Drop + use<> {
    struct Parked(#[expect(dead_code)] std::pin::Pin<Box<dyn Future<Output = ()> + Send>>);
    impl Drop for Parked {
        fn drop(&mut self) {}
    }
    let locker = locker.clone();
    let mut acquisition: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> =
        Box::pin(async move { drop(locker.acquire_unsupervised(&key("k")).await) });
    std::future::poll_fn(|cx| {
        assert!(acquisition.as_mut().poll(cx).is_pending());
        std::task::Poll::Ready(())
    })
    .await;
    Parked(acquisition)
}

#[tokio::test(start_paused = true)]
async fn waiter_whose_future_is_not_polled_does_not_block_its_key() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    let first = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let _parked = parked(&locker).await;
    let behind = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await.map(drop) }
    });
    tokio::task::yield_now().await;
    first.release().await.unwrap();
    // The request that is not polled got the lock, which expires after its TTL of 3 s.
    behind.end().await.expect("the lock after the ttl");
    sleep(secs(3600)).await;
    drop(locker.acquire_unsupervised(&key("k")).await.expect("the lock an hour later"));
}

#[tokio::test(start_paused = true)]
async fn first_request_whose_future_is_not_polled_does_not_block_its_key() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    store.next(Op::Acquire, [Act::Slow(ms(5))]);
    let _parked = parked(&locker).await;
    drop(locker.acquire_unsupervised(&key("k")).await.expect("the lock within max_wait"));
}

#[tokio::test(start_paused = true)]
async fn release_whose_future_is_not_polled_does_not_block_its_key() {
    for (max_wait, act) in [(secs(10), Act::Pend(1)), (secs(10), Act::PendReply(1)), (ms(0), Act::Pend(1))] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), quick());
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        store.next(Op::Release, [act]);
        let mut release = std::pin::pin!(guard.release());
        assert!(release.as_mut().now_or_never().is_none());
        sleep(secs(5)).await;
        eventually("the lock", secs(5), async || locker.guard_within(&key("k"), max_wait).await.is_ok())
            .await;
        release.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn handover_whose_future_is_not_polled_does_not_block_the_next_request() {
    for act in [Act::PendReply(1), Act::Pend(1)] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), quick().max_wait(secs(20)));
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        let next = wait_as(1, &locker, &Arc::default()).await;
        store.next(Op::HandOver, [act]);
        let mut release = std::pin::pin!(guard.release());
        assert!(release.as_mut().now_or_never().is_none());
        next.end().await.unwrap_or_else(|error| panic!("{act:?}: {error:?}"));
        release.await.unwrap();
        sleep(secs(10)).await;
        assert!(store.is_free(&key("k")));
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_after_a_slow_or_hanging_handover() {
    // The answer arrives when the waiter's TTL has passed.
    for hand_over in [Act::Hang, Act::Slow(secs(4))] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), quick().max_wait(secs(60)));
        let slow = LockSettings::builder().command_timeout(secs(5)).build().unwrap();
        let guard = locker.with_settings(slow).acquire_unsupervised(&key("k")).await.unwrap();
        let inside = Arc::default();
        let waiters = [wait_as(1, &locker, &inside).await, wait_as(2, &locker, &inside).await];
        sleep(ms(900)).await;
        store.next(Op::HandOver, [hand_over]);
        store.always(Op::Acquire, Act::Slow(ms(400)));
        let _late = guard.release().await;
        ends(waiters.into()).await.into_iter().for_each(|waiter| waiter.unwrap());
        assert_eq!(*inside.lock(), [1, 2], "{hand_over:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_dropped_during_a_renewal_is_handed_over_with_one_command() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    store.next(Op::Renew, [Act::LateReply(ms(100))]);
    eventually("a renewal", secs(5), async || store.count(Op::Renew) == 1).await;
    drop(guard);
    let next = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(200)).await;
    assert_eq!((store.count(Op::Acquire), store.count(Op::HandOver), store.count(Op::Release)), (1, 1, 0));
    assert!(next.held().is_held());
}

#[tokio::test(start_paused = true)]
async fn slow_release_does_not_delay_a_later_request() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    store.next(Op::Release, [Act::LateReply(ms(450))]);
    guard.release().await.unwrap();
    sleep(ms(550)).await;
    let start = Instant::now();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    assert!(start.elapsed() < ms(100), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn new_request_does_not_overtake_waiters_queued_behind_an_unpolled_request() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(20)));
    store.next(Op::Acquire, [Act::Slow(ms(5))]);
    let _parked = parked(&locker).await;
    sleep(ms(900)).await;
    let inside = Arc::default();
    let first = wait_as(1, &locker, &inside).await;
    sleep(ms(700)).await;
    let second = wait_as(2, &locker, &inside).await;
    first.end().await.unwrap();
    second.end().await.unwrap();
    assert_eq!(*inside.lock(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn lock_acquired_after_a_process_pause_can_be_inspected_and_force_released() {
    for key in [key("k"), key("k").at_most(1.try_into().unwrap())] {
        let store = ScriptedStore::new();
        let rival = store.rival_takes(&key);
        // Both requests ask the store when the process continues, and the first one is answered first.
        store.next(Op::Acquire, [Act::Do]);
        store.always(Op::Acquire, Act::Slow(ms(5)));
        let locker = locker(store.clone(), quick().max_wait(secs(60)));
        let [first, _second] = [(); 2].map(|()| {
            let (locker, key) = (locker.clone(), key.clone());
            Running::start(async move { locker.with_lock(&key, |_held| sleep(secs(3600))).await })
        });
        tokio::task::yield_now().await;
        store.free_as(&key, &rival);
        advance(secs(3)).await;
        eventually("the lock", secs(5), async || !store.is_free(&key)).await;
        sleep(ms(20)).await;
        let inspection = locker.inspect();
        let [held] = inspection.held() else { panic!("not one lock in {inspection:?}") };
        assert!(locker.holder(&key).await.unwrap().unwrap().is_in_this_process());
        assert_eq!(locker.force_release(&key, held.token()).await.unwrap(), Release::Released);
        assert!(matches!(first.end().await, Err(LockError::Lost(LostReason::Deleted))));
        eventually("the next request to get the lock", secs(5), async || locker.inspect().held().len() == 1)
            .await;
    }
}
