//! Which ticks of a schedule run, and when.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower::BoxError;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{JOB_DEADLINE, JOB_LAST_SUCCESS, JOB_MISSED_TICKS, JOB_RUNS};
use tower_redis_lock::{LockSettings, Locker, Run, Schedule, lock_key};

const MINUTE: Duration = secs(60);
const HOUR: Duration = secs(3600);

/// The ticks for which a run has started, and when it did.
#[derive(Clone, Default)]
struct Runs(Arc<Mutex<Vec<(SystemTime, Instant)>>>);

impl Runs {
    fn count(&self) -> usize {
        self.0.lock().len()
    }

    fn ticks(&self) -> Vec<SystemTime> {
        self.0.lock().iter().map(|(due, _)| *due).collect()
    }

    /// Starts an instance. `work` gets the number of the run, from 0.
    fn instance<F>(
        &self,
        store: &ScriptedStore,
        schedule: &Schedule,
        work: impl Fn(usize, Run) -> F + Send + 'static,
    ) -> (Locker, Running<()>)
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let (locker, runs) = (locker(store.clone(), LockSettings::builder()), self.clone());
        let job = locker.run_on_schedule("bills", schedule.clone(), move |run: Run| {
            runs.0.lock().push((run.due(), Instant::now()));
            work(runs.count() - 1, run)
        });
        (locker, Running::start(job))
    }

    async fn until(&self, count: usize) {
        while self.count() < count {
            sleep(ms(50)).await;
        }
    }
}

async fn succeeds(_: usize, _: Run) -> Result<(), BoxError> {
    sleep(ms(200)).await;
    Ok(())
}

/// A schedule whose first tick is about `first` from the start of the test. All earlier ones are a period before.
fn every(period: Duration, first: Duration) -> Schedule {
    let offset = (UNIX_EPOCH.elapsed().unwrap() + first).as_millis() % period.as_millis();
    Schedule::every(period).unwrap().offset(ms(offset as u64))
}

#[tokio::test(start_paused = true)]
async fn each_scheduled_run_happens_once_and_on_time_across_three_instances() {
    let (store, runs, recorded) = (ScriptedStore::distant(ms(1)), Runs::default(), Recorded::start());
    let schedule = Schedule::every(secs(5)).unwrap();
    // Begin between two ticks, whatever the time is. Just before one, the first run would delay the second.
    sleep(ms(7500 - UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 % 5000)).await;
    let _instances = [(); 3].map(|()| runs.instance(&store, &schedule, succeeds));
    runs.until(20).await;
    sleep(secs(1)).await;
    // The first run is late.
    for pair in runs.0.lock()[1..].windows(2) {
        assert_eq!(pair[1].0, pair[0].0 + secs(5));
        assert!((pair[1].1 - pair[0].1).abs_diff(secs(5)) < ms(100), "{pair:?}");
    }
    assert_eq!(recorded.sum(JOB_RUNS, &[("lock", "bills"), ("outcome", "succeeded")]), 20.0);
    let last = runs.ticks()[19].duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    assert_eq!([JOB_LAST_SUCCESS, JOB_DEADLINE].map(|name| recorded.sum(name, &[])), [last, last + 10.0]);
    assert!(!recorded.text().lines().any(|line| line.contains("_job_") && line.contains("default")));
}

#[tokio::test(start_paused = true)]
async fn missed_tick_runs_at_startup_only_if_it_is_less_than_an_hour_old() {
    for (ago, expected) in [(50 * MINUTE, 1), (70 * MINUTE, 0), (61 * HOUR, 0)] {
        let (store, runs, week) = (ScriptedStore::new(), Runs::default(), 7 * 24 * HOUR);
        let _instance = runs.instance(&store, &every(week, week - ago), succeeds);
        sleep(secs(1)).await;
        assert_eq!(runs.count(), expected, "{ago:?} after the tick");
    }
}

#[tokio::test(start_paused = true)]
async fn ticks_during_a_slow_run_are_counted_as_missed_and_only_the_newest_runs() {
    let (store, runs, recorded) = (ScriptedStore::with_watch(), Runs::default(), Recorded::start());
    let _instance = runs.instance(&store, &every(MINUTE, secs(50)), async |number, _| {
        sleep(if number == 0 { 3 * MINUTE } else { secs(1) }).await;
        Ok(())
    });
    runs.until(2).await;
    assert_eq!(runs.ticks()[1], runs.ticks()[0] + 3 * MINUTE);
    assert_eq!(recorded.sum(JOB_MISSED_TICKS, &[]), 2.0);
}

#[tokio::test(start_paused = true)]
async fn job_that_always_fails_is_tried_ten_times_by_all_instances_together() {
    let (store, runs) = (ScriptedStore::with_watch(), Runs::default());
    let (recorded, logged) = (Recorded::start(), Logged::start());
    let schedule = every(2 * MINUTE, 2 * MINUTE - secs(5)).start_within(MINUTE);
    let _instances = [(); 3].map(|()| {
        runs.instance(&store, &schedule, async |number, _| match number % 2 {
            0 => Err("the bank is closed".into()),
            _ => panic!("record {number} is broken"),
        })
    });
    sleep(MINUTE + secs(5)).await;
    assert!((8..=10).contains(&runs.count()), "{} tries", runs.count());
    let counted = ["failed", "panicked"].map(|outcome| recorded.sum(JOB_RUNS, &[("outcome", outcome)]));
    assert!(counted[1] >= 4.0 && counted[0] + counted[1] == runs.count() as f64, "{counted:?}");
    for text in ["the bank is closed", "panic: record 1 is broken", "job missed a tick"] {
        assert!(logged.text().contains(text), "{text}: {}", logged.text());
    }
    let first_tries = runs.count();
    sleep(MINUTE).await;
    assert_eq!(runs.ticks()[first_tries], runs.ticks()[0] + 2 * MINUTE, "the loop continues");
}

#[tokio::test(start_paused = true)]
async fn idle_job_sends_one_store_read_and_ends_immediately_on_drain() {
    let (store, runs) = (ScriptedStore::with_watch(), Runs::default());
    let (locker, job) = runs.instance(&store, &every(24 * HOUR, 12 * HOUR), succeeds);
    sleep(11 * HOUR).await;
    assert_eq!((store.count(Op::Holder), store.commands(), store.looks()), (1, 1, 0));
    let began = Instant::now();
    locker.drain(secs(20)).await;
    job.end().await;
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn running_job_finishes_during_a_drain_or_reruns_elsewhere_if_the_drain_times_out() {
    for (limit, expected) in [(secs(20), 1), (secs(1), 2)] {
        let (store, runs) = (ScriptedStore::with_watch(), Runs::default());
        let schedule = every(24 * HOUR, 24 * HOUR - MINUTE);
        let work = async |_, _| {
            sleep(secs(5)).await;
            Ok(())
        };
        let (leaving, job) = runs.instance(&store, &schedule, work);
        runs.until(1).await;
        let _staying = runs.instance(&store, &schedule, work);
        assert_eq!(leaving.drain(limit).await.unfinished(), 0);
        job.end().await;
        sleep(secs(40)).await; // the locks of a stopped run expire
        assert_eq!(runs.count(), expected, "drain of {limit:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn finished_job_does_not_rerun_on_live_instances_after_the_store_loses_its_data() {
    let (store, runs) = (ScriptedStore::with_watch(), Runs::default());
    let schedule = every(24 * HOUR, 24 * HOUR - MINUTE);
    let instances = [(); 3].map(|()| runs.instance(&store, &schedule, succeeds));
    sleep(secs(1)).await;
    let tick = runs.ticks()[0].duration_since(UNIX_EPOCH).unwrap().as_millis();
    for stored in [key(&format!("job::bills:{tick}")), key("job::bills:record")] {
        let holder = instances[0].0.holder(&stored).await.unwrap().unwrap();
        store.free_as(&stored, holder.token().unwrap());
    }
    assert!(store.memory().is_empty());
    sleep(2 * HOUR).await;
    assert_eq!(runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn job_runs_after_an_outage_even_if_a_request_lock_has_the_same_name() {
    let (store, runs) = (ScriptedStore::new(), Runs::default());
    for key in [lock_key!("bills"), lock_key!("job", "bills")] {
        store.rival_takes(&key.unwrap());
    }
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let _instance = runs.instance(&store, &every(24 * HOUR, 24 * HOUR - MINUTE), succeeds);
    sleep(secs(10)).await;
    store.always(Op::Acquire, Act::Do);
    eventually("the run", secs(2), async || runs.count() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn faulty_schedule_is_logged_and_neither_spins_nor_ends_the_job() {
    let faulty = [Schedule::from_fn(Some), Schedule::from_fn(|_| panic!("no such zone"))];
    for schedule in faulty {
        let (store, runs, logged) = (ScriptedStore::new(), Runs::default(), Logged::start());
        let (_locker, job) = runs.instance(&store, &schedule, succeeds);
        sleep(secs(3)).await;
        assert_eq!(logged.lines_with("schedule is faulty").len(), 1, "{}", logged.text());
        assert_eq!((store.commands(), job.has_ended()), (0, false));
    }
}

#[tokio::test(start_paused = true)]
async fn job_ends_after_its_last_scheduled_run_and_sets_its_deadline_gauge_to_infinity() {
    let (store, runs, recorded) = (ScriptedStore::new(), Runs::default(), Recorded::start());
    let only = SystemTime::now() + HOUR;
    let schedule = Schedule::from_fn(move |after| Some(only).filter(|only| *only > after));
    runs.instance(&store, &schedule, succeeds).1.end().await;
    assert_eq!(runs.ticks(), [only]);
    assert!(
        recorded.text().contains("deadline_timestamp_seconds{lock=\"bills\"} inf"),
        "{}",
        recorded.text()
    );
}

#[tokio::test(start_paused = true)]
async fn run_once_counts_failed_and_succeeded_runs_in_the_job_metric() {
    let (locker, recorded) = (locker(ScriptedStore::new(), LockSettings::builder()), Recorded::start());
    for result in [Err(()), Ok(()), Ok(())] {
        locker.run_once_scoped(&key("k"), HOUR, async |_| result).await.unwrap().ok();
    }
    assert_eq!(
        ["failed", "succeeded"].map(|outcome| recorded.sum(JOB_RUNS, &[("outcome", outcome)])),
        [1.0; 2]
    );
    assert!(!recorded.text().contains("tower_lock_job_missed_ticks_total{"));
}
