//! Requests whose lock is taken back because they are not polled, and that are polled again later.

use std::pin::pin;

use futures_util::poll;
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{AcquireError, LockSettings};

#[tokio::test(start_paused = true)]
async fn job_whose_lock_was_revoked_while_unpolled_still_runs_when_polled_again() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::Slow(ms(10))]);
    let mut job = pin!(own.run_once(&key, secs(60), async |_| Ok::<_, ()>(())));
    assert!(poll!(&mut job).is_pending());
    sleep(secs(3)).await;
    assert_eq!(job.await.unwrap(), Ok(true), "no other job has the lock");
}

#[tokio::test(start_paused = true)]
async fn delayed_acquire_command_of_an_unpolled_request_leaves_no_lock() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::HoldBack]);
    let mut request = pin!(own.acquire_unsupervised(&key));
    assert!(poll!(&mut request).is_pending());
    sleep(secs(3)).await;
    store.deliver_held_back().unwrap();
    sleep(secs(10)).await;
    assert!(store.is_free(&key), "locked without a holder");
}

#[tokio::test(start_paused = true)]
async fn lock_handed_over_late_to_a_refused_and_unpolled_waiter_is_released() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    let holder = own.acquire_unsupervised(&key).await.unwrap();
    let mut waiter = pin!(own.guard_within(&key, secs(60)));
    assert!(poll!(&mut waiter).is_pending());
    store.next(Op::HandOver, [Act::Slow(ms(10))]);
    let mut release = pin!(holder.release());
    assert!(poll!(&mut release).is_pending());
    timeout(ms(1300), &mut waiter).await.unwrap_err();
    assert!(store.count(Op::Acquire) > 1, "the waiter was refused");
    release.await.unwrap();
    sleep(secs(10)).await;
    assert!(store.is_free(&key), "locked without a holder");
}

#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_an_unpolled_waiter_whose_lock_was_revoked() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    let holder = own.acquire_unsupervised(&key).await.unwrap();
    let mut waiter = pin!(own.acquire_unsupervised(&key));
    assert!(poll!(&mut waiter).is_pending());
    holder.release().await.unwrap();
    sleep(secs(5)).await;
    assert!(store.is_free(&key));
    let began = Instant::now();
    let report = own.drain(secs(20)).await;
    assert_eq!((report.unfinished(), began.elapsed().as_secs()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn lock_is_revoked_again_if_its_request_stops_being_polled_a_second_time() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::LateReply(ms(10)), Act::LateReply(ms(10))]);
    let mut request = pin!(own.acquire_unsupervised(&key));
    for unpolled in [secs(3), secs(10)] {
        assert!(poll!(&mut request).is_pending());
        sleep(unpolled).await;
        assert!(store.is_free(&key), "locked without a holder after {unpolled:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_is_polled_only_every_three_seconds_gets_its_lock() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder());
    store.always(Op::Acquire, Act::LateReply(ms(10)));
    let mut request = pin!(own.try_guard(&key));
    for _ in 0..4 {
        if let std::task::Poll::Ready(guard) = poll!(&mut request) {
            return assert!(guard.unwrap().held().is_held());
        }
        sleep(secs(3)).await;
    }
    panic!("the request starves");
}

#[tokio::test(start_paused = true)]
async fn request_polled_less_often_than_its_ttl_fails_with_a_not_polled_error() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    let own = locker(store.clone(), LockSettings::builder().ttl(ms(600)));
    store.always(Op::Acquire, Act::LateReply(ms(10)));
    let mut request = pin!(own.try_guard(&key));
    for _ in 0..20 {
        if let std::task::Poll::Ready(result) = poll!(&mut request) {
            let Err(AcquireError::Store(error)) = result else { panic!("{result:?}") };
            return assert!(error.to_string().contains("was not polled"), "{error}");
        }
        sleep(ms(2500)).await;
    }
    panic!("the request never ends");
}

#[tokio::test(start_paused = true)]
async fn unpolled_acquire_all_gives_up_its_keys_and_reacquires_them_when_polled() {
    let (store, keys) = (ScriptedStore::with_watch(), [key("a"), key("b")]);
    let own = locker(store.clone(), LockSettings::builder().max_wait(secs(600)));
    let rival = store.rival_takes(&keys[1]);
    let mut call = pin!(own.keep_all(&keys));
    timeout(secs(10), &mut call).await.unwrap_err();
    assert!(!store.is_free(&keys[0]), "a call that is polled keeps its first key");
    sleep(secs(2)).await;
    assert!(store.is_free(&keys[0]), "locked without a holder");
    store.free_as(&keys[1], &rival);
    let guards = call.await.unwrap();
    sleep(secs(60)).await;
    assert!(guards.held().iter().all(|held| held.is_held()) && !store.is_free(&keys[0]));
}

#[tokio::test(start_paused = true)]
async fn lock_wait_and_revocation_are_logged_at_debug_without_the_key() {
    let logged = Logged::start_at(tracing::Level::DEBUG);
    let (own, key) =
        (locker(ScriptedStore::new(), LockSettings::builder().max_wait(secs(60))), key("secret"));
    let holder = own.acquire_unsupervised(&key).await.unwrap();
    let mut waiter = pin!(own.acquire_unsupervised(&key));
    assert!(poll!(&mut waiter).is_pending());
    holder.release().await.unwrap();
    sleep(secs(3)).await;
    for event in ["waiting for lock: another request", "lock handed over", "lock revoked", "lock cleaned up"]
    {
        assert_eq!(logged.lines_with(event).len(), 1, "{event}: {}", logged.text());
    }
    let _guard = waiter.await.unwrap();
    assert_eq!(logged.lines_with("lock acquired after 3s").len(), 1, "{}", logged.text());
    assert!(!logged.text().contains("secret"), "{}", logged.text());
}
