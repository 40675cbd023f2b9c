//! Only a limited number of callers try to acquire one key concurrently. The others are told "busy".

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{AcquireError, LockSettings};

fn hung_store() -> ScriptedStore {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Hang);
    store
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_100_or_a_higher_max_waiters_are_busy_at_once_and_name_no_holder() {
    for (max_waiters, attempts) in [(0, 100), (3, 100), (100, 100), (300, 300)] {
        let (store, key) = (hung_store(), key("k"));
        let locker = locker(store.clone(), LockSettings::builder().max_waiters(max_waiters));
        let (logged, started) = (Logged::start(), Instant::now());
        let call = async |_| (locker.try_guard(&key).await.unwrap_err(), started.elapsed());
        let mut results = join_all((0..2000).map(call)).await;
        assert_eq!(store.count(Op::Acquire), attempts);
        for (error, time) in results.split_off(attempts) {
            let AcquireError::Contended(holder) = error else { panic!("{error:?}") };
            assert_eq!((holder.token(), holder.is_in_this_process(), time), (None, false, ms(0)));
        }
        for (error, time) in results {
            assert!(matches!(&error, AcquireError::Store(error) if error.is_outage()), "{error:?}");
            assert!(time < secs(1), "{time:?}");
        }
        assert_eq!(logged.lines_with("lock queue full").len(), 1, "{}", logged.text());
        assert_eq!(logged.lines_with("lock held by"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn flood_on_a_free_key_runs_one_call_and_does_not_affect_another_key() {
    let store = ScriptedStore::distant(ms(2));
    let (locker, key, other) = (locker(store.clone(), LockSettings::builder()), key("k"), key("other"));
    let flood = join_all((0..2000).map(|_| locker.try_guard(&key)));
    let (results, other) = tokio::join!(flood, sleep(ms(1)).then(|()| locker.try_guard(&other)));
    assert_eq!((results.iter().flatten().count(), store.count(Op::Acquire)), (1, 101));
    drop(other.unwrap());
}

#[tokio::test(start_paused = true)]
async fn flood_fills_every_place_of_a_semaphore_with_a_limited_number_of_attempts() {
    for (places, attempts) in [(2, 100), (100, 100), (255, 255)] {
        let store = ScriptedStore::distant(ms(2));
        let locker = locker(store.clone(), LockSettings::builder().max_waiters(0));
        let key = key("k").at_most(places.try_into().unwrap());
        let results = join_all((0..1000).map(|_| locker.try_guard(&key))).await;
        assert_eq!(results.iter().flatten().count(), usize::from(places));
        assert!(results.iter().all(|result| matches!(result, Ok(_) | Err(AcquireError::LimitReached(_)))));
        assert_eq!(store.count(Op::Acquire), attempts);
    }
}

#[tokio::test(start_paused = true)]
async fn as_many_waiters_as_max_waiters_allows_get_store_errors_if_the_store_hangs() {
    let settings = LockSettings::builder().max_wait(ms(200)).max_waiters(500);
    let (locker, key) = (locker(hung_store(), settings), key("k"));
    for result in join_all((0..500).map(|_| locker.acquire_unsupervised(&key))).await {
        assert!(matches!(result, Err(AcquireError::Store(_))), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_waiters_do_not_count_against_a_call_that_does_not_wait() {
    let (locker, key) = (locker(hung_store(), LockSettings::builder()), key("k"));
    let waiters = join_all((0..101).map(|_| locker.acquire_unsupervised(&key)));
    let (_, result) = tokio::join!(waiters, sleep(ms(1)).then(|()| locker.try_guard(&key)));
    assert!(matches!(result, Err(AcquireError::Store(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn only_100_calls_of_a_flood_wait_for_a_pending_release() {
    let store = ScriptedStore::distant(ms(2));
    let (locker, key) = (locker(store.clone(), LockSettings::builder()), key("k"));
    let guard = locker.acquire_unsupervised(&key).await.unwrap();
    store.next(Op::Release, [Act::Slow(ms(300))]);
    drop(guard);
    let started = Instant::now();
    let call = async |_| (locker.try_guard(&key).await, started.elapsed());
    let results = join_all((0..1000).map(call)).await;
    assert_eq!(results.iter().filter(|(_, time)| !time.is_zero()).count(), 100);
    assert_eq!(results.iter().filter(|(result, _)| result.is_ok()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn hundred_callers_that_are_no_longer_polled_keep_the_key_busy_for_under_2_s() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::Slow(ms(10)); 100]);
    let (locker, key) = (locker(store, LockSettings::builder()), key("k"));
    let mut parked: Vec<_> = (0..100).map(|_| Box::pin(locker.try_guard(&key))).collect();
    for call in &mut parked {
        assert!(call.now_or_never().is_none());
    }
    assert!(locker.try_guard(&key).await.unwrap_err().is_busy());
    sleep(ms(1900)).await;
    drop(locker.try_guard(&key).await.unwrap());
}
