//! A job that takes several places of a limit, beside requests that take one each.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{AcquireError, LockKey, LockSettings, Locker};

use crate::doubles::scripted_store::{Act, Op, ScriptedStore};
use crate::doubles::{key, locker};
use crate::support::eventually::{eventually, ms, secs};
use crate::support::instances::instance;
use crate::support::redis_server::RedisServer;
use crate::support::running::{Running, ends};

fn limited(places: u8) -> LockKey {
    key("bookings").at_most(NonZeroU8::new(places).unwrap())
}

/// Starts `jobs` jobs at once, beside clients in a loop. Returns how long the last job has waited, and
/// how many turns the clients had meanwhile.
async fn run_jobs(
    lockers: &[Locker],
    places: u8,
    clients: usize,
    work: Duration,
    jobs: usize,
) -> (Duration, usize) {
    let (running, turns) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let client = |number: usize| {
        let (locker, running, turns) =
            (lockers[number % lockers.len()].clone(), running.clone(), turns.clone());
        Running::start(async move {
            sleep(work * number as u32 / clients as u32).await;
            let turn = async |_| {
                running.fetch_add(1, SeqCst);
                turns.fetch_add(1, SeqCst);
                sleep(work).await;
                running.fetch_sub(1, SeqCst);
            };
            while locker.with_lock(&limited(places), turn).await.is_ok() {}
        })
    };
    let clients: Vec<_> = (0..clients).map(client).collect();
    eventually("turns of the clients", secs(30), async || turns.load(SeqCst) > clients.len()).await;
    let (began, before) = (Instant::now(), turns.load(SeqCst));
    let job = async |number: usize| {
        let guards = lockers[number % lockers.len()].acquire_all(&limited(places).places()).await.unwrap();
        let waited = (began.elapsed(), turns.load(SeqCst) - before);
        assert_eq!(running.fetch_add(1, SeqCst), 0, "the job runs alone");
        sleep(ms(10)).await;
        assert_eq!(running.fetch_sub(1, SeqCst), 1, "the job runs alone");
        guards.release().await.unwrap();
        waited
    };
    let waited = join_all((0..jobs).map(job)).await.into_iter().max().unwrap();
    assert!(!clients.iter().any(Running::has_ended), "a client was refused");
    waited
}

#[tokio::test(start_paused = true)]
async fn job_waits_only_for_the_work_that_runs_or_has_come_earlier() {
    for (places, clients, jobs) in [(8, 4, 1), (64, 16, 1), (32, 64, 1), (16, 8, 3)] {
        let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(6)));
        let (waited, _) = run_jobs(&[locker], places, clients, ms(100), jobs).await;
        assert!(waited <= ms(500), "{places} places, {clients} clients, {jobs} jobs: {waited:?}");
    }
}

/// Turns are counted instead of the time, which depends on the machine. A job that takes one place
/// after the other is passed about once by each client for each place.
#[tokio::test]
async fn jobs_on_two_instances_are_passed_by_few_requests() {
    let redis = RedisServer::start().await;
    let lockers = [instance(&redis.url()), instance(&redis.url())];
    for (places, clients, jobs) in [(64, 16, 1), (32, 64, 1), (32, 16, 2), (100, 16, 1)] {
        let (waited, turns) = run_jobs(&lockers, places, clients, ms(200), jobs).await;
        assert!(
            turns <= clients * 5 * jobs,
            "{places} places, {clients} clients: {turns} turns in {waited:?}"
        );
    }
}

#[tokio::test]
async fn later_request_waits_for_the_job_although_a_slow_holder_has_only_the_first_place() {
    let redis = RedisServer::start().await;
    let [slow, importer, later] = [(); 3].map(|()| instance(&redis.url()));
    let holder = slow.acquire(&limited(4)).await.unwrap();
    let job = Running::start(async move { importer.acquire_all(&limited(4).places()).await.unwrap() });
    eventually("the job to take the free places", secs(20), async || {
        redis.keys("p:place:[234]:*").await.len() == 3
    })
    .await;
    assert!(later.acquire_within(&limited(4), ms(1500)).await.unwrap_err().is_busy());
    holder.release().await.unwrap();
    let guards = job.end().await;
    assert_eq!(redis.keys("p:place:0:*").await, [], "the gate is open when the job runs");
    guards.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn job_gets_its_turn_if_the_running_work_takes_most_of_max_wait() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder());
    let (waited, _) = run_jobs(&[locker], 8, 4, ms(900), 1).await;
    assert!(waited <= ms(910), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn call_for_free_places_does_not_wait_for_a_call_that_wants_others() {
    let (store, places) = (ScriptedStore::with_watch(), limited(4).places());
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(60)));
    store.rival_takes(&places[0]);
    let mut waiting = std::pin::pin!(locker.acquire_all(&places[..2]));
    tokio::time::timeout(ms(100), &mut waiting).await.unwrap_err();
    let _others = tokio::time::timeout(ms(100), locker.acquire_all(&places[2..])).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn job_that_is_refused_or_dropped_leaves_no_place_and_no_gate() {
    let store = ScriptedStore::with_watch();
    let (locker, places) = (locker(store.clone(), LockSettings::builder()), limited(4).places());
    let rival = store.rival_takes(&places[2]);
    let error = locker.acquire_all(&places).await.unwrap_err();
    assert!(error.is_busy(), "{error}");
    tokio::time::timeout(ms(100), locker.acquire_all(&places)).await.unwrap_err();
    store.free_as(&places[2], &rival);
    eventually("no lock", secs(1), async || store.memory().is_empty()).await;
}

/// The first call gives its places back while it waits for another limit, and then needs them again.
#[tokio::test(start_paused = true)]
async fn call_that_takes_its_places_a_second_time_does_not_block_with_another_job() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)));
    let (other, places) = (key("a").at_most(NonZeroU8::MIN), limited(3).places());
    let job = |keys: Vec<LockKey>| {
        let locker = locker.clone();
        Running::start(async move { locker.acquire_all(&keys).await.unwrap().release().await.unwrap() })
    };
    let holder = locker.acquire(&other).await.unwrap();
    let first = job([vec![other], places.clone()].concat());
    sleep(ms(1500)).await;
    let client = locker.try_acquire(&places[1]).await.unwrap();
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
async fn job_fails_at_once_while_the_store_is_known_to_be_down() {
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), LockSettings::builder());
    store.always(Op::Acquire, Act::Hang);
    for _ in 0..3 {
        locker.acquire(&key("k")).await.unwrap_err();
    }
    let began = Instant::now();
    let error = locker.acquire_all(&limited(4).places()).await.unwrap_err();
    assert!(matches!(&error, AcquireError::Store(error) if error.is_outage()), "{error}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

/// The fourth job finds no room among the waiters for the gate. If it took places without the gate,
/// it and the fifth job would each get one.
#[tokio::test(start_paused = true)]
async fn job_beyond_max_waiters_does_not_block_with_a_later_job() {
    let locker =
        locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)).max_waiters(2));
    let job = || {
        let locker = locker.clone();
        Running::start(async move {
            let guards = locker.acquire_all(&limited(2).places()).await?;
            sleep(ms(100)).await;
            guards.release().await.unwrap();
            Ok::<_, AcquireError>(())
        })
    };
    let client = locker.acquire(&limited(2).places()[0]).await.unwrap();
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
async fn call_for_a_limit_and_some_of_its_places_does_not_wait_for_itself() {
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
            let (result, ()) = tokio::join!(locker.acquire_all(&keys), rival_ends);
            assert!(result.is_ok() && began.elapsed() < secs(6), "{limit} {name}: {result:?}");
        }
    }
}
