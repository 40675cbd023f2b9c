//! Releasing a lock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::CLEANUPS;
use tower_redis_lock::{LockError, LockGuard, Locker};

#[tokio::test(start_paused = true)]
async fn dropped_guard_releases_its_lock_exactly_once() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
    assert_eq!((store.count(Op::Release), store.count(Op::CleanUp)), (1, 0));
    recorded.check_settled(1).await;
    assert_eq!(recorded.releases("released"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn clone_of_held_lock_does_not_prevent_the_release() {
    let store = ScriptedStore::new();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    let held = guard.held().clone();
    drop(guard);
    eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
    assert!(!held.is_held());
}

#[tokio::test(start_paused = true)]
async fn guard_moved_into_a_task_holds_the_lock_until_the_task_ends() {
    let store = ScriptedStore::new();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    let work = tokio::spawn(async move {
        sleep(secs(20)).await;
        guard.release().await
    });
    sleep(secs(19)).await;
    assert!(!store.is_free(&key("k")));
    work.await.unwrap().unwrap();
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn release_after_another_owner_took_the_lock_is_an_error_and_changes_nothing() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    let rival = store.take_over(&key("k"));
    assert!(matches!(guard.release().await, Err(LockError::Lost(_))));
    assert_eq!(store.free_as(&key("k"), &rival), tower_redis_lock::store::Release::Released);
    assert_eq!(recorded.releases("not_owned"), 1.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn release_of_a_deleted_lock_is_not_retried() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    store.delete(&key("k"));
    let start = Instant::now();
    assert!(matches!(guard.release().await, Err(LockError::Lost(_))));
    assert_eq!((start.elapsed(), store.count(Op::Release)), (ms(0), 1));
    sleep(secs(10)).await;
    assert_eq!((store.count(Op::Release), store.count(Op::CleanUp)), (1, 0), "the release is not repeated");
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn unanswered_release_returns_after_command_timeout_and_continues_in_background() {
    for act in [Act::Hang, Act::LoseReply] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Release, [act]);
        let guard = locker(store.clone(), quick().command_timeout(ms(400)))
            .acquire_unsupervised(&key("k"))
            .await
            .unwrap();
        let start = Instant::now();
        assert!(matches!(guard.release().await, Err(LockError::Store(_))), "{act:?}");
        assert!(start.elapsed() <= ms(402), "{:?}", start.elapsed());
        eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
        assert_eq!(recorded.releases("error"), 1.0);
        recorded.check_settled(1).await;
    }
}

async fn held_while_releases_fail(store: &ScriptedStore) -> (Locker, LockGuard) {
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    for op in [Op::Release, Op::CleanUp] {
        store.always(op, Act::Fail(StoreErrorKind::Connect));
    }
    (locker, guard)
}

#[tokio::test(start_paused = true)]
async fn lock_whose_release_failed_is_free_when_the_store_works_again() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (locker, guard) = held_while_releases_fail(&store).await;
    assert!(matches!(guard.release().await, Err(LockError::Store(_))));
    sleep(secs(1)).await;
    assert!(!store.is_free(&key("k")));
    store.always(Op::Release, Act::Do);
    eventually("the next attempt in the background", secs(5), async || store.is_free(&key("k"))).await;
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    eventually("the cleanup to be counted", secs(5), async || {
        recorded.sum(CLEANUPS, &[("outcome", "removed")]) == 1.0
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lock_whose_release_always_fails_expires() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (locker, guard) = held_while_releases_fail(&store).await;
    drop(guard);
    sleep(secs(3)).await;
    assert!(locker.acquire_unsupervised(&key("k")).await.is_ok(), "free after the ttl");
    sleep(secs(60)).await;
    let tries = store.commands();
    sleep(secs(60)).await;
    assert_eq!(store.commands(), tries, "no more attempts after the ttl");
    assert!(recorded.sum(CLEANUPS, &[("outcome", "error")]) >= 1.0);
    assert_eq!(recorded.releases("error"), 2.0);
}

#[tokio::test(start_paused = true)]
async fn release_confirmed_after_the_lease_expired_is_counted_as_late() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.always(Op::Renew, Act::Hang);
    store.next(Op::Release, [Act::LateReply(secs(1))]);
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(2500)).await;
    guard.release().await.unwrap();
    assert_eq!(recorded.releases("late"), 1.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn dropped_release_is_finished_in_the_background() {
    for act in [Act::Pend(3), Act::PendReply(3), Act::Hang, Act::LoseReply] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Release, [act]);
        let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
        let release = tokio::time::timeout(ms(0), guard.release());
        assert!(release.await.is_err(), "{act:?}: not finished yet");
        eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
        recorded.check_settled(1).await;
        assert_eq!(recorded.releases("released"), 1.0, "{act:?}");
    }
}

/// Drops a guard while its thread panics. With `in_a_drop`, this happens in the `drop` of another value, which panics
/// again and catches that.
fn panic_with(guard: LockGuard, in_a_drop: bool) {
    struct PanicsInDrop(Option<LockGuard>);
    impl Drop for PanicsInDrop {
        fn drop(&mut self) {
            let guard = self.0.take();
            let second = catch_unwind(AssertUnwindSafe(|| {
                let _guard = guard;
                panic!("while unwinding");
            }));
            assert!(second.is_err());
        }
    }
    let first = catch_unwind(AssertUnwindSafe(|| {
        let _held = if in_a_drop { (None, Some(PanicsInDrop(Some(guard)))) } else { (Some(guard), None) };
        panic!("with a lock");
    }));
    assert!(first.is_err());
}

#[tokio::test(start_paused = true)]
async fn guard_releases_during_a_panic() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    for in_a_drop in [false, true] {
        panic_with(locker.acquire_unsupervised(&key("k")).await.unwrap(), in_a_drop);
        eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
    }
    recorded.check_settled(2).await;
    assert_eq!(recorded.releases("released"), 2.0);
}

#[tokio::test(start_paused = true)]
async fn panic_in_with_lock_releases_the_lock_and_propagates() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = Arc::new(locker(store.clone(), quick()));
    for awaits_first in [false, true] {
        let locker = Arc::clone(&locker);
        let work = tokio::spawn(async move {
            let work = |_| async move {
                if awaits_first {
                    tokio::task::yield_now().await;
                }
                panic!("in the work");
            };
            let stopped: Result<(), _> = locker.with_lock(&key("k"), work).await;
            stopped
        });
        let panic = work.await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref(), Some(&"in the work"));
        eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
    }
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn released_locks_leave_nothing_in_the_store() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    for number in 0..5000 {
        drop(locker.acquire_unsupervised(&key(&format!("k{number}"))).await.unwrap());
    }
    eventually("all locks to be free", secs(30), async || store.memory().is_empty()).await;
    assert_eq!(store.count(Op::Release), 5000);
}

#[tokio::test(start_paused = true)]
async fn releases_beyond_the_queue_limit_of_100_000_are_skipped_and_their_locks_expire() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().ttl(secs(600)));
    let mut guards = Vec::new();
    for number in 0..100_010 {
        guards.push(locker.acquire_unsupervised(&key(&number.to_string())).await.unwrap());
    }
    drop(guards);
    sleep(secs(60)).await;
    assert_eq!(store.memory().len(), 10);
    sleep(secs(600)).await;
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn release_that_fails_with_a_permission_error_is_sent_only_once() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.always(Op::Release, Act::Fail(StoreErrorKind::NoPermission));
    let locker = locker(store.clone(), quick());
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    sleep(secs(60)).await;
    // The probe releases its own locks.
    let token = store.calls(Op::Acquire)[0].token.clone();
    let releases = store.calls(Op::Release).iter().filter(|call| call.token == token).count();
    assert_eq!(releases, 1, "a permanent error is not retried");
    assert_eq!(recorded.releases("error"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn release_is_retried_after_an_unexpected_reply() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().ttl(secs(30)).max_wait(secs(10)));
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Protocol)]);
    assert!(locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.is_err());
    eventually("the lock to be free", secs(1), async || store.is_free(&key("k"))).await;

    store.next(Op::HandOver, [Act::Fail(StoreErrorKind::Protocol)]);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let name = key("k");
    let (next, released) = tokio::join!(locker.acquire_unsupervised(&name), async {
        sleep(ms(10)).await;
        guard.release().await
    });
    assert!(released.is_err() && next.is_ok(), "{next:?}");
}

#[tokio::test(start_paused = true)]
async fn acquire_with_a_lost_reply_is_cleaned_up_even_if_the_release_fails() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    store.next(Op::Acquire, [Act::LoseReply]);
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect)]);
    assert!(locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.is_err());
    eventually("a cleanup in the order of the attempts", secs(1), async || store.count(Op::CleanUp) == 1)
        .await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn dropped_guards_are_released_promptly_while_another_cluster_node_is_dead() {
    let store = ScriptedStore::new();
    store.never_answer_for("dead");
    let locker = locker(store.clone(), quick().ttl(secs(60)));
    let cancelled = (0..10_000).map(|number| {
        let locker = locker.clone();
        Running::start(
            async move { locker.acquire_unsupervised(&key(&format!("dead:{number}"))).await.is_err() },
        )
    });
    let cancelled = cancelled.collect();
    for number in 0..100 {
        let name = key(&number.to_string());
        drop(locker.acquire_unsupervised(&name).await.unwrap());
        let start = Instant::now();
        while !store.is_free(&name) {
            sleep(ms(10)).await;
        }
        assert!(start.elapsed() < secs(5), "lock {number} was free after {:?}", start.elapsed());
        sleep(ms(100)).await;
    }
    assert!(ends(cancelled).await.into_iter().all(|is_refused| is_refused));
}

#[tokio::test(start_paused = true)]
async fn release_whose_future_is_no_longer_polled_still_completes_before_the_lock_expires() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().ttl(secs(30)));
    let limited = key("limited").at_most(2.try_into().unwrap());
    for (name, place) in [(key("k"), key("k")), (limited, key("limited"))] {
        store.next(Op::Release, [Act::Pend(1)]);
        let mut release = Box::pin(locker.acquire_unsupervised(&name).await.unwrap().release());
        assert!(futures_util::poll!(&mut release).is_pending());
        sleep(secs(15)).await;
        assert!(store.is_free(&place), "{name:?}");
    }
}

/// As during a password rotation.
#[tokio::test(start_paused = true)]
async fn release_is_retried_after_an_authentication_error() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().ttl(secs(30)));
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Auth); 3]);
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap_err();
    sleep(secs(2)).await;
    assert!(store.is_free(&key("k")));
}
