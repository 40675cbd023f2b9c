//! Keys with a limit: one holder per place, across all instances.

use std::num::NonZeroU8;
use std::time::Duration;

use test_support::doubles::cancellation::drop_after;
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{Tune, key, locker, prefixed_locker_builder, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::{Release, StoreErrorKind};
use tower_redis_lock::telemetry::names::{HANDOVERS, LOST};
use tower_redis_lock::{AcquireError, LockKey, Locker, LostReason};

fn limited(limit: u8) -> LockKey {
    key("k").at_most(NonZeroU8::new(limit).unwrap())
}

fn free_places(store: &ScriptedStore, key: &LockKey) -> usize {
    key.places().iter().filter(|place| store.is_free(place)).count()
}

/// Holds a place for `time`. Returns when it was acquired.
fn holder(locker: &Locker, key: &LockKey, time: Duration) -> Running<Instant> {
    let (locker, key) = (locker.clone(), key.clone());
    Running::start(async move {
        let guard = locker.acquire_unsupervised(&key).await.unwrap();
        let acquired = Instant::now();
        sleep(time).await;
        guard.release().await.unwrap();
        acquired
    })
}

#[tokio::test(start_paused = true)]
async fn semaphore_limit_is_enforced_across_instances() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
    let first = a.acquire_unsupervised(&limited(3)).await.unwrap();
    let others = [
        b.acquire_unsupervised(&limited(3)).await.unwrap(),
        a.acquire_unsupervised(&limited(3)).await.unwrap(),
    ];
    for instance in [&a, &b] {
        let error = instance.acquire_unsupervised(&limited(3)).await.unwrap_err();
        let AcquireError::LimitReached(holder) = error else { panic!("{error:?}") };
        assert!(holder.remaining() <= Some(secs(3)));
    }
    // A lock without a limit occupies a place.
    assert!(matches!(b.acquire_unsupervised(&key("k")).await, Err(AcquireError::Contended(_))));
    first.release().await.unwrap();
    let exclusive = b.acquire_unsupervised(&key("k")).await.unwrap();
    assert!(a.acquire_unsupervised(&limited(3)).await.is_err());
    exclusive.release().await.unwrap();
    a.acquire_unsupervised(&limited(3)).await.unwrap().release().await.unwrap();
    drop(others);
    recorded.check_settled(9).await;
    assert_eq!(free_places(&store, &limited(3)), 3);
}

#[tokio::test(start_paused = true)]
async fn request_with_a_higher_semaphore_limit_acquires_while_those_with_a_lower_limit_wait() {
    for max_wait in [secs(0), secs(1)] {
        let store = ScriptedStore::new();
        let locker = locker(store, quick().max_wait(max_wait));
        let exclusive = locker.acquire_unsupervised(&key("k")).await.unwrap();
        assert!(locker.acquire_unsupervised(&limited(1)).await.is_err());
        let second = locker.acquire_unsupervised(&limited(2)).await.unwrap();
        assert_eq!(second.held().key(), &limited(2).places()[1]);
        // These wait for one of two places, and one more request for one of three.
        let waiting = [(); 2].map(|()| {
            let locker = locker.clone();
            Running::start(async move { locker.acquire_unsupervised(&limited(2)).await.is_ok() })
        });
        sleep(ms(10)).await;
        let start = Instant::now();
        let third = locker.acquire_unsupervised(&limited(3)).await.unwrap();
        assert_eq!(third.held().key(), &limited(3).places()[2]);
        assert_eq!(start.elapsed(), ms(0));
        assert_eq!(ends(waiting.into()).await, [false; 2]);
        drop((exclusive, second, third));
    }
}

#[tokio::test(start_paused = true)]
async fn whole_semaphore_is_acquired_under_constant_local_load_without_notifications() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(1)));
    let locker = locker(store, quick().max_wait(secs(5)));
    let loads = (0..30).map(|_| {
        let locker = locker.clone();
        Running::start(async move {
            loop {
                let guard = locker.acquire_unsupervised(&limited(3)).await.unwrap();
                sleep(ms(20)).await;
                guard.release().await.unwrap();
            }
        })
    });
    let _loads: Vec<Running<()>> = loads.collect();
    for _ in 0..20 {
        sleep(ms(200)).await;
        let start = Instant::now();
        locker.keep_all(&limited(3).places()).await.unwrap().release().await.unwrap();
        assert!(start.elapsed() < secs(2), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn semaphore_serves_local_requests_in_arrival_order_at_full_concurrency() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)).max_waiters(300));
    let start = Instant::now();
    let mut running = Vec::new();
    for _ in 0..300 {
        running.push(holder(&locker, &limited(3), ms(20)));
        sleep(ms(1)).await;
    }
    let started = ends(running).await;
    assert!(started.is_sorted(), "{started:?}");
    let full = ms(20) * 300 / 3;
    assert!(start.elapsed() < full.mul_f64(1.15), "{:?} instead of {full:?}", start.elapsed());
    recorded.check_settled(300).await;
    assert_eq!(recorded.sum(HANDOVERS, &[]), 0.0);
}

#[tokio::test(start_paused = true)]
async fn simultaneous_requests_are_refused_only_once_the_semaphore_is_full() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(5)));
    let locker = locker(store, quick().max_wait(secs(1)).max_waiters(0));
    let request = || {
        let locker = locker.clone();
        Running::start(async move { locker.acquire_unsupervised(&limited(5)).await })
    };
    let results = ends((0..5).map(|_| request()).collect()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    // Now all are taken: one request asks the store, and the others do not wait for it.
    let refused = || {
        let locker = locker.clone();
        Running::start(async move {
            let start = Instant::now();
            let error = locker.acquire_unsupervised(&limited(5)).await.unwrap_err();
            assert!(matches!(error, AcquireError::LimitReached(_)), "{error}");
            start.elapsed()
        })
    };
    let waits = ends((0..5).map(|_| refused()).collect()).await;
    assert_eq!(waits.iter().filter(|wait| wait.is_zero()).count(), 4, "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn local_semaphore_release_wakes_a_waiter_without_store_notifications() {
    let store = ScriptedStore::new();
    let locker = locker(store, quick().ttl(secs(60)).max_wait(secs(50)).retry(secs(40), secs(40)));
    let running = [1, 2].map(|seconds| holder(&locker, &limited(2), secs(seconds)));
    sleep(ms(1)).await;
    let start = Instant::now();
    let waiter = holder(&locker, &limited(2), ms(0)).end().await;
    assert!(waiter - start < ms(1010), "{:?}", waiter - start);
    ends(running.into()).await;
}

#[tokio::test(start_paused = true)]
async fn saturated_semaphore_averages_at_most_11_commands_per_acquisition() {
    const TURNS: usize = 300;
    let store = ScriptedStore::with_watch();
    let settings = || quick().ttl(secs(30)).max_wait(secs(60)).max_waiters(TURNS);
    let instances = [(); 3].map(|()| locker(store.clone(), settings()));
    let holders = (0..TURNS).map(|number| {
        // The places become free one after the other.
        holder(&instances[number % 3], &limited(3), ms(80 + number as u64 * 7 % 41))
    });
    ends(holders.collect()).await;
    let commands = (store.commands() + store.looks()) as f64 / TURNS as f64;
    // Usually 8, and twice as many if each request of a queue has its own watches.
    assert!(commands <= 11.0, "{commands} commands");
}

#[tokio::test(start_paused = true)]
async fn semaphore_place_of_a_dead_holder_is_acquired_when_it_expires() {
    let store = ScriptedStore::new();
    let dead = locker(store.clone(), quick().without_renewal());
    let places = [
        dead.acquire_unsupervised(&limited(2)).await.unwrap(),
        dead.acquire_unsupervised(&limited(2)).await.unwrap(),
    ];
    let start = Instant::now();
    let patient = locker(store, quick().max_wait(secs(50)).retry(secs(40), secs(40)));
    let waiters = [(); 2].map(|()| holder(&patient, &limited(2), secs(9)));
    for acquired in ends(waiters.into()).await {
        assert!((secs(3)..ms(3010)).contains(&(acquired - start)), "{:?}", acquired - start);
    }
    drop(places);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_semaphore_place_notifies_its_holder_and_wakes_a_local_waiter() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick().ttl(secs(30)).max_wait(secs(20)).retry(secs(15), secs(15)));
    let holders = [
        locker.acquire_unsupervised(&limited(2)).await.unwrap(),
        locker.acquire_unsupervised(&limited(2)).await.unwrap(),
    ];
    let waiter = Running::start({
        let locker = locker.clone();
        async move { (locker.acquire_unsupervised(&limited(2)).await.unwrap(), Instant::now()) }
    });
    sleep(secs(1)).await;
    let start = Instant::now();
    store.delete(&limited(2).places()[1]);
    assert_eq!(holders[1].held().lost().await, LostReason::Deleted);
    assert!(start.elapsed() <= ms(1), "{:?}", start.elapsed());
    let (guard, acquired) = waiter.end().await;
    assert!(acquired - start <= ms(2), "{:?}", acquired - start);
    assert!(holders[0].held().is_held() && guard.held().is_held());
    assert_eq!(recorded.sum(LOST, &[]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn semaphore_acquire_retried_after_a_lost_reply_takes_only_one_place() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    let blocking = locker.acquire_unsupervised(&limited(3)).await.unwrap();
    store.next(Op::Acquire, [Act::LoseReply, Act::Fail(StoreErrorKind::Connect)]);
    let acquiring = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&limited(3)).await }
    });
    eventually("the second place to be held", secs(1), async || free_places(&store, &limited(3)) == 1).await;
    blocking.release().await.unwrap();
    let guard = acquiring.end().await.unwrap();
    assert_eq!(free_places(&store, &limited(3)), 2);
    guard.release().await.unwrap();
    assert_eq!(free_places(&store, &limited(3)), 3);
}

#[tokio::test(start_paused = true)]
async fn semaphore_acquire_cancelled_at_any_poll_leaks_no_place() {
    for act in [Act::Pend(2), Act::PendReply(2), Act::LateReply(ms(5)), Act::LoseReply] {
        for polls in 1..20 {
            let store = ScriptedStore::new();
            let locker = locker(store.clone(), quick());
            // Occupied, so that the place to be cleaned up is not the first one.
            let blocking = locker.acquire_unsupervised(&limited(3)).await.unwrap();
            store.next(Op::Acquire, [act]);
            let key = limited(3);
            let ended = drop_after(polls, locker.acquire_unsupervised(&key)).await.map(drop).is_some();
            let what = format!("{act:?} dropped after {polls} polls");
            eventually(&what, secs(3), async || free_places(&store, &key) == 2).await;
            drop(blocking);
            if ended {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_holding_a_whole_semaphore_runs_alone_and_stops_if_it_loses_one_place() {
    let store = ScriptedStore::with_watch();
    let builder = || prefixed_locker_builder(store.clone(), "shop:", quick().max_wait(secs(20)));
    let [jobs, instances @ ..] = [(); 4].map(|()| builder().build().unwrap());
    let gate = Gate::new();
    let loads = (0..100).map(|number| {
        let (requests, gate): (Locker, _) = (instances[number % 3].clone(), gate.clone());
        Running::start(async move {
            loop {
                let guard = requests.acquire_unsupervised(&limited(3)).await.unwrap();
                gate.pass().await;
                sleep(ms(20)).await;
                guard.release().await.unwrap();
            }
        })
    });
    let _loads: Vec<_> = loads.collect();
    gate.open_for(1_000_000);
    for _ in 0..20 {
        sleep(ms(200)).await;
        let start = Instant::now();
        let alone = jobs.keep_all(&limited(3).places()).await.unwrap();
        assert!(start.elapsed() < secs(2), "{:?}", start.elapsed());
        let started = gate.arrived();
        sleep(secs(1)).await;
        assert_eq!(gate.arrived(), started, "a request ran beside the job");
        alone.release().await.unwrap();
    }
    let alone = jobs.keep_all(&limited(3).places()).await.unwrap();
    let lost = alone.held()[1].key().clone();
    assert_eq!(lost.to_string(), "shop:place:2:{shop:k}");
    sleep(ms(300)).await;
    let start = Instant::now();
    store.delete(&lost);
    let lost = alone.held()[1].lost().await;
    // Another request may have taken the place already.
    assert!(matches!(lost, LostReason::Deleted | LostReason::TakenOver), "{lost}");
    assert!(start.elapsed() <= ms(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn semaphore_places_can_be_inspected_and_force_released_by_key() {
    let store = ScriptedStore::new();
    let locker = prefixed_locker_builder(store, "shop:", quick()).build().unwrap();
    let guards = [
        locker.acquire_unsupervised(&limited(2)).await.unwrap(),
        locker.acquire_unsupervised(&limited(2)).await.unwrap(),
    ];
    let inspection = locker.inspect();
    assert_eq!(inspection.held().len(), 2);
    for entry in inspection.held() {
        let holder = locker.holder(&entry.key()).await.unwrap().unwrap();
        assert_eq!((holder.token(), holder.is_in_this_process()), (Some(entry.token()), true));
        let release = locker.force_release(&entry.key(), entry.token()).await;
        assert_eq!(release.unwrap(), Release::Released);
    }
    assert!(guards.iter().all(|guard| guard.held().lost_reason() == Some(LostReason::Deleted)));
}

#[tokio::test(start_paused = true)]
async fn semaphore_place_is_renewed_while_its_work_runs() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().ttl(secs(1)).max_wait(secs(200)));
    let start = Instant::now();
    let running = (0..20).map(|_| holder(&locker, &limited(2), secs(10))).collect();
    let started = ends(running).await;
    for (number, started) in started.into_iter().enumerate() {
        let earliest = secs(10) * (number as u32 / 2);
        assert!(started - start >= earliest, "number {number} after {:?}", started - start);
    }
    assert_eq!(recorded.sum(LOST, &[]), 0.0);
}

#[tokio::test(start_paused = true)]
async fn highest_semaphore_limit_applies_if_instances_use_different_limits() {
    let store = ScriptedStore::new();
    let [old, new] = [(); 2].map(|()| locker(store.clone(), quick()));
    let acquire = async |locker: &Locker, limit| {
        let mut guards = Vec::new();
        while let Ok(guard) = locker.acquire_unsupervised(&limited(limit)).await {
            guards.push(guard);
        }
        guards
    };
    let mut running = acquire(&old, 3).await;
    running.extend(acquire(&new, 5).await);
    running.extend(acquire(&old, 3).await);
    assert_eq!(running.len(), 5);
    // With a lower limit, the additional places become free when their holders end.
    assert_eq!(acquire(&new, 2).await.len(), 0);
    drop(running);
    eventually("all places to be free", secs(1), async || free_places(&store, &limited(5)) == 5).await;
    assert_eq!(acquire(&new, 2).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn two_jobs_that_each_acquire_the_whole_semaphore_run_one_after_the_other() {
    let store = ScriptedStore::with_watch();
    store.always(Op::Acquire, Act::Slow(ms(1)));
    let instances = [(); 2].map(|()| locker(store.clone(), quick().max_wait(secs(2))));
    for _ in 0..200 {
        let jobs = instances.clone().map(|instance| {
            Running::start(async move {
                let alone = instance.keep_all(&limited(3).places()).await.unwrap();
                let start = Instant::now();
                sleep(ms(5)).await;
                let end = Instant::now();
                alone.release().await.unwrap();
                (start, end)
            })
        });
        let mut times = ends(jobs.into()).await;
        times.sort_unstable();
        assert!(times[0].1 <= times[1].0, "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_all_of_a_semaphore_place_the_caller_holds_times_out_and_frees_the_rest() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(1)));
    let _blocking = locker.acquire_unsupervised(&limited(3)).await.unwrap();
    let _export = locker.acquire_unsupervised(&limited(3)).await.unwrap();
    let start = Instant::now();
    let error = locker.keep_all(&limited(3).places()[1..]).await.unwrap_err();
    assert!(matches!(error, AcquireError::Contended(_)), "{error:?}");
    assert!((secs(1)..ms(1010)).contains(&start.elapsed()));
    assert_eq!(free_places(&store, &limited(3)), 1);
}
