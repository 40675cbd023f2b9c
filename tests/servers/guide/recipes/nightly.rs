//! "Scheduled jobs" in `guide/jobs.md`, and `Schedule::not_before`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs};
use test_support::lockers::{builder_on, tolerant};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{Clock, ConfigError, LockSettings, Locker, RedisStore, Run, Schedule, lock_key};

use super::{End, FastForward, Service, Work, at, other_process};

test_support::recipe!("guide/jobs.md", "fn start_bills");

const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Default)]
struct Pool {
    /// The tick of each try.
    tries: Arc<Mutex<Vec<SystemTime>>>,
    /// A try that finds no bill adds one, so each tick has work.
    unsent: Arc<Mutex<Vec<u64>>>,
    marking_fails: bool,
    /// The bills that the provider has delivered: one for each idempotency key.
    delivered: Arc<Mutex<HashMap<String, u64>>>,
}

async fn unbilled_orders(db: &Pool, due: SystemTime) -> Result<Vec<u64>, BoxError> {
    db.tries.lock().push(due);
    let mut unsent = db.unsent.lock();
    if unsent.is_empty() {
        unsent.push(0);
    }
    Ok(unsent.clone())
}

async fn bill_if_unbilled(db: &Pool, bill: u64, idempotency_key: &str) -> Result<(), BoxError> {
    Work::run().await?;
    db.delivered.lock().entry(idempotency_key.to_owned()).or_insert(bill);
    if db.marking_fails {
        return Err("the database is read-only".into());
    }
    db.unsent.lock().retain(|unsent| *unsent != bill);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn run_with_a_backlog_stops_at_the_next_bill_in_a_drain_and_another_instance_sends_the_rest() {
    let (service, db) = (Service::starting_at(at(2, 0)), Pool::default());
    db.unsent.lock().extend([1, 2, 3]);
    let old = service.instance();
    start_bills(&old, db.clone()).unwrap();
    Work::until_started(1).await;
    start_bills(&service.instance(), db.clone()).unwrap();

    let (report, ()) = tokio::join!(biased; old.drain(MINUTE), async { Work::end(End::Success) });
    assert_eq!(report.stopped(), 0, "the drain timed out");
    assert_eq!(*db.unsent.lock(), [2, 3]);

    Work::end(End::Success);
    Work::end(End::Success);
    service.sleep_until(at(3, 0)).await;
    assert_eq!((db.unsent.lock().len(), Work::started()), (0, 3));
}

#[tokio::test(start_paused = true)]
async fn nightly_job_deployed_30_minutes_late_runs_immediately_and_retries_until_success() {
    let (service, db) = (Service::starting_at(at(2, 30)), Pool::default());
    for _ in 0..3 {
        start_bills(&service.instance(), db.clone()).unwrap();
    }
    for end in [End::Error, End::Panic, End::Success, End::Success] {
        Work::end(end);
    }
    service.sleep_until(at(2, 31)).await;
    assert_eq!(*db.tries.lock(), [at(2, 0)]);
    service.sleep_until(at(36, 0)).await;
    assert_eq!(*db.tries.lock(), [at(2, 0), at(2, 0), at(2, 0), at(26, 0)]);
}

#[tokio::test(start_paused = true)]
async fn nightly_job_that_always_fails_is_tried_ten_times() {
    let (service, db) = (Service::starting_at(at(1, 0)), Pool::default());
    for _ in 0..2 {
        start_bills(&service.instance(), db.clone()).unwrap();
    }
    for _ in 0..20 {
        Work::end(End::Error);
    }
    service.sleep_until(at(12, 0)).await;
    assert_eq!(*db.tries.lock(), [at(2, 0); 10]);
}

#[tokio::test(start_paused = true)]
async fn job_bills_an_order_as_soon_as_a_request_of_5_s_or_a_killed_holder_has_left_it() {
    for (held_for, is_killed) in [(secs(5), false), (secs(30), true)] {
        let (service, db) = (Service::starting_at(at(2, 0)), Pool::default());
        let (other, key) = (service.instance(), lock_key!("order", 0).unwrap());
        let request = Running::start(async move { other.with_lock_scoped(&key, |_| sleep(secs(5))).await });
        sleep(secs(1) / 10).await;
        let _request = (!is_killed).then_some(request); // cut work leaves its lock to expire
        let (locker, before) = (service.instance(), Work::started());
        start_bills(&locker, db.clone()).unwrap();
        Work::end(End::Success);
        service.sleep_until(at(2, 0) + held_for - secs(1)).await;
        assert_eq!(Work::started(), before);
        service.sleep_until(at(2, 0) + held_for + secs(1)).await;
        assert_eq!((db.delivered.lock().len(), db.tries.lock().len()), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_an_order_outlasts_the_timeout_of_a_shutdown_and_another_instance_retries_the_run() {
    let (service, db) = (Service::starting_at(at(2, 0)), Pool::default());
    let request = service.instance().acquire_unsupervised(&lock_key!("order", 0).unwrap()).await.unwrap();
    let old = service.instance();
    start_bills(&old, db.clone()).unwrap();
    sleep(secs(1)).await;
    start_bills(&service.instance(), db.clone()).unwrap();
    assert_ne!(old.drain(secs(20)).await.stopped(), 0);
    drop(request);
    Work::end(End::Success);
    service.sleep_until(at(3, 0)).await;
    assert_eq!((db.delivered.lock().len(), db.tries.lock().len()), (1, 2));
}

const KEY: &str = "shop:job::bills";

#[tokio::test]
async fn run_that_was_killed_is_retried_by_an_instance_that_starts_five_hours_later() {
    let start = |url: &str, time| {
        let builder = builder_on(RedisStore::new(url).unwrap(), "shop:", tolerant());
        let (locker, db) = (builder.clock(Clock::tokio_at(time)).build().unwrap(), Pool::default());
        start_bills(&locker, db.clone()).unwrap();
        db
    };
    if let Some(url) = other_process::url() {
        start(&url, at(2, 0));
        return std::future::pending().await;
    }
    let redis = RedisServer::start().await;
    other_process::holding(&redis, &format!("{KEY}:record")).await.kill();
    // Five hours would let the locks expire.
    for (key, _) in redis.keys("shop:*").await.iter().filter(|(key, _)| !key.ends_with(":record")) {
        let () = redis.command(&["DEL", key]).await;
    }
    let db = start(&redis.url(), at(7, 0));
    Work::until_started(1).await;
    assert_eq!(*db.tries.lock(), [at(2, 0)]);
}

#[tokio::test]
async fn run_sends_the_bills_after_one_that_fails_and_one_that_hangs_and_then_fails() {
    let (service, db, log) = (FastForward::starting_at(at(2, 0)).await, Pool::default(), Logged::start());
    db.unsent.lock().extend([1, 2, 3, 4]);
    Work::end(End::Error);
    start_bills(&service.instance(), db.clone()).unwrap();
    Work::until_started(2).await;
    service.skip(MINUTE).await;
    Work::until_started(3).await;
    Work::end(End::Success);
    Work::end(End::Success);
    eventually("the failure", secs(60), async || !log.lines_with("job failed").is_empty()).await;
    assert_eq!((db.unsent.lock().clone(), db.tries.lock().len()), (vec![1, 2], 1));
    let locked: Vec<_> = service.redis.keys("shop:order:*").await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(locked, ["shop:order:2"], "the write of the bill that hung may be in flight");
}

#[tokio::test]
async fn run_that_is_stopped_by_a_redis_restart_is_retried_and_sends_only_the_remaining_bills() {
    let (mut service, db) = (FastForward::starting_at(at(2, 0)).await, Pool::default());
    db.unsent.lock().extend([1, 2, 3]);
    Work::end(End::Success);
    start_bills(&service.instance(), db.clone()).unwrap();
    Work::until_started(2).await;
    service.redis.restart().await;
    Work::until_started(3).await;
    Work::end(End::Success);
    Work::end(End::Success);
    eventually("the remaining bills", secs(60), async || db.unsent.lock().is_empty()).await;
    assert_eq!((Work::started(), db.tries.lock().len()), (4, 2));
}

#[tokio::test]
async fn each_of_20_bills_is_delivered_once_if_marking_fails_in_ten_tries() {
    let service = FastForward::starting_at(at(2, 0)).await;
    let db = Pool { marking_fails: true, ..Pool::default() };
    db.unsent.lock().extend(1..=20);
    for _ in 0..200 {
        Work::end(End::Success);
    }
    start_bills(&service.instance(), db.clone()).unwrap();
    for tries in 1..10 {
        Work::until_started(20 * tries).await;
        service.redis.until_no_key(KEY, secs(20)).await;
        // The job reads the time since the last failure from the TTL of its record.
        let record = format!("{KEY}:record");
        let ttl = service.redis.pttl(&record).await - 370_000;
        let () = service.redis.command(&["PEXPIRE", &record, &ttl.to_string()]).await;
        service.skip(secs(370)).await;
    }
    Work::until_started(200).await;
    let mut delivered: Vec<_> = db.delivered.lock().values().copied().collect();
    delivered.sort_unstable();
    assert_eq!(delivered, Vec::from_iter(1..=20));
}

fn daily_at(hour: u32) -> Schedule {
    Schedule::every(24 * HOUR).unwrap().offset(hour * HOUR)
}

/// Replaces the job `bills` with the `new` one at `deployed`. Returns the ticks that run in two days.
async fn runs_around(old: Schedule, deployed: SystemTime, new: (&'static str, Schedule)) -> Vec<SystemTime> {
    let (service, db) = (Service::starting_at(at(0, 0)), Pool::default());
    let start = |name, schedule| {
        let db = db.clone();
        Running::start(service.instance().run_on_schedule(name, schedule, move |run: Run| {
            db.tries.lock().push(run.due());
            std::future::ready(std::io::Result::Ok(()))
        }))
    };
    let old = start("bills", old);
    service.sleep_until(deployed).await;
    drop(old);
    let _new = start(new.0, new.1);
    service.sleep_until(at(48, 0)).await;
    db.tries.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn daily_job_moved_to_a_later_hour_runs_twice_that_day_unless_not_before_is_set() {
    let runs = async |new| runs_around(daily_at(2), at(3, 0), ("bills", new)).await;
    assert_eq!(runs(daily_at(4)).await, [at(2, 0), at(4, 0), at(28, 0)]);
    assert_eq!(runs(daily_at(4).not_before(at(24, 0))).await, [at(2, 0), at(28, 0)]);
}

#[tokio::test(start_paused = true)]
async fn daily_job_moved_to_an_hour_already_past_does_not_run_that_day() {
    assert_eq!(runs_around(daily_at(4), at(3, 30), ("bills", daily_at(2))).await, [at(26, 0)]);
}

#[tokio::test(start_paused = true)]
async fn job_rescheduled_from_midnight_skips_today_if_deployed_before_todays_run() {
    for (old, new) in [(2, 4), (4, 2)] {
        let runs = async |deployed| {
            runs_around(daily_at(old), deployed, ("bills", daily_at(new).not_before(at(24, 0)))).await
        };
        let (today, tomorrow) = (at(old.into(), 0), at((24 + new).into(), 0));
        assert_eq!(runs(today + HOUR / 2).await, [today, tomorrow]);
        assert_eq!(runs(today - HOUR / 2).await, [tomorrow]);
    }
}

#[tokio::test(start_paused = true)]
async fn renamed_job_repeats_its_last_run_unless_not_before_is_set() {
    let runs = async |name, new| runs_around(daily_at(2), at(2, 30), (name, new)).await;
    assert_eq!(runs("bills", daily_at(2)).await, [at(2, 0), at(26, 0)]);
    assert_eq!(runs("invoices", daily_at(2)).await, [at(2, 0), at(2, 0), at(26, 0)]);
    assert_eq!(runs("invoices", daily_at(2).not_before(at(24, 0))).await, [at(2, 0), at(26, 0)]);
}

/// "Nested locks" in `guide/keys.md`: a job that kept order 2 while it waited for order 1 would
/// deadlock with this request.
#[tokio::test(start_paused = true)]
async fn job_holds_one_order_at_a_time_so_a_request_for_two_orders_does_not_deadlock_with_it() {
    let (service, db) = (Service::starting_at(at(2, 0)), Pool::default());
    db.unsent.lock().extend([2, 1]);
    start_bills(&service.instance(), db.clone()).unwrap();
    Work::until_started(1).await;
    let (other, orders) = (service.instance(), [1, 2].map(|order| lock_key!("order", order).unwrap()));
    let request = Running::start(async move { other.with_locks(&orders, async |_| Work::started()).await });
    sleep(secs(1) / 2).await;
    Work::end(End::Success);
    assert_eq!(request.end().await.unwrap(), 1);
    Work::end(End::Success);
    service.sleep_until(at(2, 1)).await;
    assert_eq!((db.delivered.lock().len(), db.tries.lock().len()), (2, 1));
}
