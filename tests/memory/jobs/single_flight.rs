//! `single_flight`: one caller fills a cache, and the others get its value.

use std::cell::Cell;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::join;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::WAITING;
use tower_redis_lock::{AcquireError, LockError, LockSettings, Locker};

const LOOK_UP: Duration = ms(20);
const FILL: Duration = ms(300);
const MAX_WAIT: Duration = secs(5);

type Filled = Result<u32, &'static str>;

#[derive(Default)]
struct Cache {
    value: Cell<Option<u32>>,
    fills: Cell<u32>,
    look_ups: Cell<u32>,
}

impl Cache {
    /// The value is the number of its fill.
    async fn get(&self, locker: &Locker) -> Result<Filled, LockError> {
        let fill = async {
            self.fills.set(self.fills.get() + 1);
            sleep(FILL).await;
            self.value.set(Some(self.fills.get()));
            Ok(self.fills.get())
        };
        self.get_or(locker, fill).await
    }

    async fn get_or(&self, locker: &Locker, fill: impl Future<Output = Filled>) -> Result<Filled, LockError> {
        let look_up = || async {
            self.look_ups.set(self.look_ups.get() + 1);
            let value = self.value.get();
            sleep(LOOK_UP).await;
            Ok(value)
        };
        locker.single_flight_scoped(&key("k"), look_up, |_held| fill).await
    }

    /// Starts after another caller has acquired the lock.
    async fn check_one_fill(&self, lockers: &[Locker], callers: usize) {
        sleep(ms(1)).await;
        for result in join_all(lockers.iter().cycle().take(callers).map(|locker| self.get(locker))).await {
            assert_eq!(result.unwrap(), Ok(1));
        }
    }
}

fn instances<const N: usize>(store: &ScriptedStore) -> [Locker; N] {
    [(); N].map(|()| locker(store.clone(), quick().max_wait(MAX_WAIT)))
}

#[tokio::test(start_paused = true)]
async fn cache_hit_or_failed_cache_lookup_sends_no_store_command() {
    let (store, cache) = (ScriptedStore::new(), Cache::default());
    let [a] = instances(&store);
    cache.value.set(Some(7));
    assert_eq!(cache.get(&a).await.unwrap(), Ok(7));
    let failed = a.single_flight(&key("k"), async || Err("no cache"), async |_| Ok(1)).await;
    assert_eq!((failed.unwrap(), store.commands()), (Err("no cache"), 0));
}

#[tokio::test(start_paused = true)]
async fn thousand_callers_on_five_instances_share_one_cache_fill() {
    for (store, delay) in [(ScriptedStore::with_watch(), ms(5)), (ScriptedStore::new(), ms(45))] {
        let (started, recorded) = (Instant::now(), Recorded::start());
        Cache::default().check_one_fill(&instances::<5>(&store), 1000).await;
        assert!(started.elapsed() <= LOOK_UP * 3 + FILL + delay, "{:?}", started.elapsed());
        assert_eq!((store.count(Op::Acquire), recorded.acquisitions("skipped")), (5, 999.0));
        recorded.check_settled(1000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cache_miss_just_before_a_fill_ends_does_not_start_a_second_fill() {
    let ([a, b], cache) = (instances(&ScriptedStore::new()), Cache::default());
    let late = sleep(LOOK_UP * 2 + FILL - ms(1)).then(|()| cache.get(&b));
    let (first, late) = join!(cache.get(&a), late);
    assert_eq!((first.unwrap(), late.unwrap()), (Ok(1), Ok(1)));
}

#[tokio::test(start_paused = true)]
async fn one_caller_takes_over_if_the_filler_fails_panics_is_dropped_or_loses_its_lock() {
    for end in ["fails", "panics", "is dropped", "loses"] {
        for first_waiting in [0, 1] {
            let (store, cache) = (ScriptedStore::with_watch(), Cache::default());
            let lockers = instances::<3>(&store);
            let fill = async {
                sleep(FILL).await;
                match end {
                    "fails" => return Err("broken"),
                    "panics" => panic!("in the fill"),
                    "loses" => store.delete(&key("k")),
                    _ => {}
                }
                pending().await
            };
            let filler = AssertUnwindSafe(timeout(secs(2), cache.get_or(&lockers[0], fill))).catch_unwind();
            let (filler, ()) = join!(filler, cache.check_one_fill(&lockers[first_waiting..], 30));
            match (end, filler) {
                ("fails", Ok(Ok(Ok(Err("broken"))))) | ("panics", Err(_)) | ("is dropped", Ok(Err(_))) => {}
                ("loses", Ok(Ok(Err(LockError::Lost(_))))) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn single_flight_refuses_callers_beyond_10_000_and_times_out_the_rest_after_5_s() {
    let (store, cache) = (ScriptedStore::new(), Cache::default());
    let [a, b] = instances(&store);
    let (_filler, started) = (b.acquire_unsupervised(&key("k")).await.unwrap(), Instant::now());
    let (mut full, mut late, logged) = (0, 0, Logged::start());
    let callers = (0..10_003).map(|_| cache.get(&a).map(|result| (result, started.elapsed())));
    // With tokio's budget, this task would poll all callers again after every 128 timers.
    for result in tokio::task::unconstrained(join_all(callers)).await {
        match result {
            (Err(LockError::Acquire(AcquireError::QueueFull)), LOOK_UP) => full += 1,
            (Err(LockError::Acquire(AcquireError::Contended(_))), took) if took.as_secs() == 5 => late += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((full, late), (3, 10_000));
    assert_eq!(logged.lines_with("max_wait=5s").len(), 5);
}

#[tokio::test(start_paused = true)]
async fn waiter_gets_the_cached_value_even_if_the_lock_holder_never_releases() {
    let ([a, b], cache) = (instances(&ScriptedStore::new()), Cache::default());
    let _filler = b.acquire_unsupervised(&key("k")).await.unwrap();
    let (result, ()) = join!(cache.get(&a), sleep(FILL).map(|()| cache.value.set(Some(7))));
    assert_eq!(result.unwrap(), Ok(7));
}

#[tokio::test(start_paused = true)]
async fn caller_that_is_no_longer_polled_does_not_block_the_key() {
    let ([a, b], cache) = (instances(&ScriptedStore::new()), Cache::default());
    let filler = b.acquire_unsupervised(&key("k")).await.unwrap();
    let mut forgotten = Box::pin(cache.get(&a));
    timeout(FILL, &mut forgotten).await.unwrap_err();
    drop(filler);
    assert_eq!(cache.get(&a).await.unwrap(), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn shutdown_refuses_waiting_callers_and_lets_the_running_cache_fill_finish() {
    let ([a], cache) = (instances(&ScriptedStore::new()), Cache::default());
    let waiter = sleep(ms(1)).then(|()| cache.get(&a));
    let (filler, waiter, report) = join!(cache.get(&a), waiter, sleep(ms(100)).then(|()| a.drain(secs(1))));
    assert!(matches!(waiter, Err(LockError::Acquire(AcquireError::ShuttingDown))));
    assert_eq!((filler.unwrap(), report.unfinished()), (Ok(1), 0));
}

#[tokio::test(start_paused = true)]
async fn cache_miss_returns_an_error_without_filling_the_cache_while_the_store_is_down() {
    let (store, cache) = (ScriptedStore::new(), Cache::default());
    let [a] = instances(&store);
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Timeout));
    store.always(Op::CleanUp, Act::Fail(StoreErrorKind::Timeout));
    store.always(Op::Release, Act::Fail(StoreErrorKind::Timeout));
    for limit in [MAX_WAIT + FILL, FILL] {
        for result in timeout(limit, join_all((0..200).map(|_| cache.get(&a)))).await.unwrap() {
            assert!(matches!(result, Err(LockError::Acquire(AcquireError::Store(_)))), "{result:?}");
        }
    }
    assert_eq!(cache.fills.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn cache_fill_that_stores_no_value_is_logged() {
    let ([a], cache, logged) = (instances(&ScriptedStore::new()), Cache::default(), Logged::start());
    let (first, second) = join!(cache.get_or(&a, async { Ok(1) }), cache.get_or(&a, async { Ok(2) }));
    assert_eq!((first.unwrap(), second.unwrap()), (Ok(1), Ok(2)));
    assert_eq!(logged.lines_with("value missing after its fill").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn cache_fills_that_store_nothing_average_at_most_four_lookups_per_caller() {
    for result in [Ok(1), Err("broken")] {
        let (lockers, cache) = (instances::<2>(&ScriptedStore::with_watch()), Cache::default());
        let recorded = Recorded::start();
        let fill = || async move { sleep(LOOK_UP).map(|()| result).await };
        let callers = join_all(lockers.iter().cycle().take(300).map(|locker| cache.get_or(locker, fill())));
        let (_, waiting) = join!(callers, sleep(LOOK_UP * 2).map(|()| recorded.sum(WAITING, &[])));
        assert_eq!(waiting, 299.0);
        assert!(cache.look_ups.get() <= 4 * 300, "{} look-ups", cache.look_ups.get());
    }
}

#[tokio::test(start_paused = true)]
async fn callers_wait_by_default_through_a_slow_fill_that_fails_and_the_next_one() {
    let (store, k) = (ScriptedStore::new(), key("k"));
    let lockers = [(); 2].map(|()| locker(store.clone(), LockSettings::builder()));
    let (value, fills) = (Cell::new(None), Cell::new(0));
    let fill = async |_| {
        sleep(secs(25)).await;
        value.set((fills.replace(fills.get() + 1) > 0).then_some(7));
        value.get().ok_or("failed")
    };
    let get =
        |number: usize| lockers[number % 2].single_flight_scoped(&k, || async { Ok(value.get()) }, fill);
    let served = join_all((0..50).map(get)).await.into_iter().filter(|got| matches!(got, Ok(Ok(7))));
    assert_eq!((served.count(), fills.get()), (49, 2));
}

#[tokio::test(start_paused = true)]
async fn callers_get_the_value_of_a_second_long_fill_after_the_first_caller_has_left() {
    for (ttl, fill_time) in [(secs(2), secs(40)), (secs(30), secs(40)), (secs(60), secs(80))] {
        let (store, k, value) = (ScriptedStore::new(), key("k"), Arc::new(OnceLock::new()));
        let lockers = [(); 2].map(|()| locker(store.clone(), LockSettings::builder().ttl(ttl)));
        let get = async |number: usize| {
            let stored = Arc::clone(&value);
            let fill = async move |_| {
                sleep(fill_time).await;
                Ok::<_, ()>(*stored.get_or_init(|| 7))
            };
            lockers[number % 2].single_flight(&k, || async { Ok(value.get().copied()) }, fill).await
        };
        let others = sleep(ms(1)).then(|()| join_all((0..20).map(get)));
        let (first, others) = join!(timeout(secs(1), get(0)), others);
        assert!(first.is_err());
        assert_eq!(others.iter().filter(|got| matches!(got, Ok(Ok(7)))).count(), 20, "{ttl:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn default_wait_ends_after_two_limits_and_a_ttl_or_immediately_for_the_holder() {
    let (store, k) = (ScriptedStore::new(), key("k"));
    let [a, b] = [(); 2].map(|()| locker(store.clone(), LockSettings::builder()));
    let b = b.with_settings(LockSettings::builder().max_hold(secs(10)).build().unwrap());
    let wait = async |locker: &Locker| {
        let began = Instant::now();
        let result = locker.single_flight(&k, || async { Ok(None) }, async |_| Ok::<_, ()>(())).await;
        assert!(result.unwrap_err().is_busy());
        began.elapsed().as_secs()
    };
    let waits = a.with_lock_scoped(&k, async |_| [wait(&a).await, wait(&b).await]).await;
    assert_eq!(waits.unwrap(), [0, 0]);
    store.rival_takes(&k);
    assert_eq!(wait(&b).await, 50);
}
