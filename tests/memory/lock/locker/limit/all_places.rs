//! A job that takes several places of a limit, alongside requests that take one each.

use std::num::NonZeroU8;
use std::time::Duration;

use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::{AcquireError, LockKey, LockSettings, LostReason};

use crate::scenarios::all_places::{last_start_before_job, limited, run_jobs};

#[tokio::test(start_paused = true)]
async fn acquiring_a_whole_semaphore_waits_only_for_running_and_earlier_requests() {
    for (places, clients, jobs) in [(8, 4, 1), (64, 16, 1), (32, 64, 1), (16, 8, 3)] {
        let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(6)));
        let (waited, _) = run_jobs(&[locker], places, clients, ms(100), jobs).await;
        assert!(waited <= ms(500), "{places} places, {clients} clients, {jobs} jobs: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn whole_semaphore_is_acquired_even_if_its_holders_run_for_most_of_max_wait() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder());
    let (waited, _) = run_jobs(&[locker], 8, 4, ms(900), 1).await;
    assert!(waited <= ms(910), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn call_for_free_semaphore_places_does_not_queue_behind_a_call_for_other_places() {
    let (store, places) = (ScriptedStore::with_watch(), limited(4).places());
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(60)));
    store.rival_takes(&places[0]);
    let mut waiting = std::pin::pin!(locker.keep_all(&places[..2]));
    tokio::time::timeout(ms(100), &mut waiting).await.unwrap_err();
    let _others = tokio::time::timeout(ms(100), locker.keep_all(&places[2..])).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn refused_or_cancelled_call_for_a_whole_semaphore_leaves_no_keys() {
    let store = ScriptedStore::with_watch();
    let (locker, places) = (locker(store.clone(), LockSettings::builder()), limited(4).places());
    let rival = store.rival_takes(&places[2]);
    let error = locker.keep_all(&places).await.unwrap_err();
    assert!(error.is_busy(), "{error}");
    tokio::time::timeout(ms(100), locker.keep_all(&places)).await.unwrap_err();
    store.free_as(&places[2], &rival);
    eventually("no lock", secs(1), async || store.memory().is_empty()).await;
}

/// The first call gives its places back while it waits for another limit, and then needs them again.
#[tokio::test(start_paused = true)]
async fn call_that_reacquires_its_semaphore_places_does_not_deadlock_with_another_call() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)));
    let (other, places) = (key("a").at_most(NonZeroU8::MIN), limited(3).places());
    let job = |keys: Vec<LockKey>| {
        let locker = locker.clone();
        Running::start(async move { locker.keep_all(&keys).await.unwrap().release().await.unwrap() })
    };
    let holder = locker.acquire_unsupervised(&other).await.unwrap();
    let first = job([vec![other], places.clone()].concat());
    sleep(ms(1500)).await;
    let client = locker.try_guard(&places[1]).await.unwrap();
    holder.release().await.unwrap();
    sleep(ms(100)).await;
    let second = job(places);
    sleep(ms(100)).await;
    client.release().await.unwrap();
    sleep(ms(100)).await;
    assert!(first.has_ended() && second.has_ended(), "the calls wait for each other");
    tokio::join!(first.end(), second.end());
}

#[tokio::test(start_paused = true)]
async fn acquiring_a_whole_semaphore_fails_immediately_during_a_known_outage() {
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), LockSettings::builder());
    store.always(Op::Acquire, Act::Hang);
    for _ in 0..3 {
        locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    }
    let began = Instant::now();
    let error = locker.keep_all(&limited(4).places()).await.unwrap_err();
    assert!(matches!(&error, AcquireError::Store(error) if error.is_outage()), "{error}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

/// The fourth job finds no room among the waiters for the gate. If it took places without the gate,
/// it and the fifth job would each get one.
#[tokio::test(start_paused = true)]
async fn whole_semaphore_call_beyond_max_waiters_is_refused_and_the_others_succeed() {
    let locker =
        locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)).max_waiters(2));
    let job = || {
        let locker = locker.clone();
        Running::start(async move {
            let guards = locker.keep_all(&limited(2).places()).await?;
            sleep(ms(100)).await;
            guards.release().await.unwrap();
            Ok::<_, AcquireError>(())
        })
    };
    let client = locker.acquire_unsupervised(&limited(2).places()[0]).await.unwrap();
    let mut jobs = Vec::new();
    for _ in 0..4 {
        jobs.push(job());
        sleep(ms(10)).await;
    }
    client.release().await.unwrap();
    sleep(ms(50)).await;
    jobs.push(job());
    let results = tokio::time::timeout(secs(2), ends(jobs)).await.expect("no two jobs wait for each other");
    assert!(
        matches!(&results[..], [Ok(()), Ok(()), Ok(()), Err(error), Ok(())] if error.is_busy()),
        "{results:?}"
    );
}

/// While the call waits for its limited key, it gives its named places back, and that key gets one.
#[tokio::test(start_paused = true)]
async fn acquiring_a_semaphore_together_with_specific_places_of_it_does_not_deadlock() {
    for name in ["bookings", "uploads"] {
        for limit in 2..=4 {
            let limited = key(name).at_most(NonZeroU8::new(limit).unwrap());
            let (store, places) = (ScriptedStore::with_watch(), limited.places());
            let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(20)));
            let rival = store.rival_takes(&places[0]);
            let keys = [&[limited], &places[1..]].concat();
            let rival_ends = async {
                sleep(secs(5)).await;
                store.free_as(&places[0], &rival);
            };
            let began = Instant::now();
            let (result, ()) = tokio::join!(locker.keep_all(&keys), rival_ends);
            assert!(result.is_ok() && began.elapsed() < secs(6), "{limit} {name}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_starts_when_acquire_all_returns() {
    let lists = [limited(4).places(), vec![key("a"), key("bookings")], vec![key("z"), limited(1)]];
    for (keys, wait) in lists.iter().flat_map(|keys| [(keys, ms(1600)), (keys, secs(3))]) {
        let store = ScriptedStore::with_watch();
        let locker =
            locker(store.clone(), LockSettings::builder().max_wait(secs(10)).max_hold(Some(secs(2))));
        let rival = store.rival_takes(&key("bookings"));
        let rival_ends = async {
            sleep(wait).await;
            store.free_as(&key("bookings"), &rival);
        };
        let guards = tokio::join!(locker.keep_all(keys), rival_ends).0.unwrap();
        let returned = Instant::now();
        for held in guards.held() {
            assert_eq!((held.lost().await, returned.elapsed()), (LostReason::MaxHold, secs(2)), "{keys:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_waiters_for_a_whole_semaphore_both_succeed_after_the_store_loses_its_data() {
    for (seed, has_watch) in (0..40).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut random = fastrand::Rng::with_seed(seed);
        let store = if has_watch { ScriptedStore::with_watch() } else { ScriptedStore::new() };
        store.always(Op::Acquire, Act::Distant(ms(1)));
        let places = limited(4).places();
        let rivals: Vec<_> =
            places[..random.usize(1..=4)].iter().map(|place| store.rival_takes(place)).collect();
        let job = |_| {
            let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(5)));
            Running::start(async move {
                let guards = locker.keep_all(&limited(4).places()).await?;
                sleep(ms(300)).await;
                guards.release().await.unwrap();
                Ok::<_, AcquireError>(())
            })
        };
        let jobs: Vec<_> = (0..2).map(job).collect();
        sleep(ms(random.u64(50..1000))).await;
        for (place, rival) in places.iter().zip(&rivals) {
            store.free_as(place, rival);
        }
        for stored in places.iter().chain([&key("place:0:{bookings}")]) {
            store.delete_any(stored);
        }
        let results = ends(jobs).await;
        assert!(results.iter().all(Result::is_ok), "seed {seed}, watch {has_watch}: {results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_for_a_whole_semaphore_does_not_delay_earlier_requests() {
    let locker =
        locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(20)).max_waiters(200));
    let last = last_start_before_job(&[locker], ms(100)).await;
    assert!(last <= ms(1050), "{last:?}");
}
