//! The recipe of `Locker::run_on_schedule_for`.

use std::collections::{HashMap, hash_map::Entry};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::running::Running;
use tokio::task::JoinHandle;
use tower_redis_lock::telemetry::names::JOB_DEADLINE;
use tower_redis_lock::{LockSettings, Locker, Schedule, lock_key};

use super::{End, MINUTE, Service, Work, at};

test_support::recipe!("src/jobs/scheduled/mod.rs", "fn update_reports");

#[derive(Clone, Default)]
struct Pool {
    tenants: Arc<Mutex<HashMap<u64, SystemTime>>>,
    time_of_day: Arc<Mutex<Duration>>,
    /// The tenant of each try.
    reports: Arc<Mutex<Vec<u64>>>,
    /// The reports of the tenants below this id never end.
    hangs_below: u64,
    /// The next query for the tenants never returns.
    next_query_hangs: Arc<Mutex<bool>>,
}

impl Pool {
    fn take_reports(&self) -> Vec<u64> {
        let mut reports = std::mem::take(&mut *self.reports.lock());
        reports.sort_unstable();
        reports
    }
}

async fn load_tenants(db: &Pool) -> Result<HashMap<u64, Plan>, Error> {
    if std::mem::take(&mut *db.next_query_hangs.lock()) {
        return std::future::pending().await;
    }
    let time_of_day = *db.time_of_day.lock();
    Ok(db.tenants.lock().iter().map(|(&id, &since)| (id, Plan { time_of_day, since })).collect())
}

async fn send_report(db: Pool, tenant: u64) -> Result<(), Error> {
    db.reports.lock().push(tenant);
    if tenant < db.hangs_below {
        return std::future::pending().await;
    }
    Ok(Work::run().await?)
}

async fn update(instances: &mut [(Locker, Jobs)], db: &Pool) {
    for (locker, jobs) in instances {
        update_reports(locker, db, jobs).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn each_tenant_gets_one_report_a_day_from_its_creation_until_its_removal() {
    let (service, db) = (Service::starting_at(at(12, 0)), Pool::default());
    let mut instances = [(); 3].map(|()| (service.instance(), Jobs::new()));
    for _ in 0..20 {
        Work::end(End::Success);
    }
    db.tenants.lock().extend([(7, at(0, 0)), (8, at(0, 0))]);
    update(&mut instances, &db).await;
    service.sleep_until(at(24, 30)).await;
    assert_eq!(db.take_reports(), [7, 8]);

    // Without `not_before`, the new tenant would get the report of midnight immediately.
    db.tenants.lock().insert(9, at(24, 30));
    db.tenants.lock().remove(&7);
    update(&mut instances, &db).await;
    service.sleep_until(at(47, 0)).await;
    assert_eq!(db.take_reports(), [0; 0]);
    service.sleep_until(at(60, 0)).await;
    assert_eq!(db.take_reports(), [8, 9]);
}

#[tokio::test(start_paused = true)]
async fn run_aborted_by_removing_its_job_on_one_instance_is_retried_on_another() {
    let (service, db) = (Service::starting_at(at(0, 10)), Pool::default());
    let mut instances = [(); 2].map(|()| (service.instance(), Jobs::new()));
    db.tenants.lock().insert(7, at(0, 0));
    update(&mut instances[..1], &db).await;
    Work::until_started(1).await;
    update(&mut instances, &db).await;
    db.tenants.lock().clear();
    update(&mut instances[..1], &db).await;
    Work::until_started(2).await;

    update(&mut instances, &db).await;
    service.sleep_until(at(60, 0)).await;
    assert_eq!(db.take_reports(), [7, 7]);
    assert!(instances[0].0.holder(&lock_key!("report", 7).unwrap()).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn changed_report_time_reschedules_the_job_without_a_restart() {
    let (service, db, logged) = (Service::starting_at(at(12, 0)), Pool::default(), Logged::start());
    (0..5).for_each(|_| Work::end(End::Success));
    db.tenants.lock().insert(7, at(12, 0));
    let _old = Running::start(run_reports(service.instance(), db.clone()));
    service.sleep_until(at(13, 0)).await;
    *db.time_of_day.lock() = 240 * MINUTE;
    let _restarted = Running::start(run_reports(service.instance(), db.clone()));
    service.sleep_until(at(27, 0)).await;
    assert_eq!(db.take_reports(), [0; 0]);
    service.sleep_until(at(47, 0)).await;
    assert_eq!(db.take_reports(), [7]);
    assert_eq!(logged.lines_with("ERROR"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn job_of_a_reactivated_tenant_is_not_reported_as_overdue() {
    let (service, db, recorded) = (Service::starting_at(at(0, 0)), Pool::default(), Recorded::start());
    Work::end(End::Success);
    db.tenants.lock().insert(7, at(0, 0));
    let _reports = Running::start(run_reports(service.instance(), db.clone()));
    service.sleep_until(at(10, 0)).await;
    db.tenants.lock().clear();
    service.sleep_until(at(58, 0)).await;
    db.tenants.lock().insert(7, at(58, 0));
    service.sleep_until(at(58, 5)).await;
    assert_eq!(SystemTime::UNIX_EPOCH + Duration::from_secs_f64(recorded.sum(JOB_DEADLINE, &[])), at(73, 0));
}

#[tokio::test(start_paused = true)]
async fn fifty_failing_tenant_jobs_run_ten_at_a_time_and_log_only_five_failures() {
    let (service, db, logged) = (Service::starting_at(at(0, 0)), Pool::default(), Logged::start());
    db.tenants.lock().extend((0..50).map(|id| (id, at(0, 0))));
    let _reports = Running::start(run_reports(service.instance(), db.clone()));
    service.sleep_until(at(0, 1)).await;
    assert_eq!(Work::started(), 10);
    (0..50).for_each(|_| Work::end(End::Error));
    service.sleep_until(at(0, 2)).await;
    assert!(Work::started() > 10);
    assert_eq!(logged.lines_with("job failed").len(), 5);
    // The failures slow the instance down, but by at most a quarter of the window.
    service.sleep_until(at(0, 16)).await;
    let mut tried = db.take_reports();
    tried.dedup();
    assert_eq!(tried.len(), 50);
}

#[tokio::test(start_paused = true)]
async fn ten_hanging_tenant_jobs_do_not_make_the_other_90_miss_a_run() {
    let (service, db) = (Service::starting_at(at(0, 0)), Pool { hangs_below: 10, ..Pool::default() });
    db.tenants.lock().extend((0..100).map(|id| (id, at(0, 0))));
    let _reports = Running::start(run_reports(service.instance(), db.clone()));
    for day in 0..2 {
        (0..90).for_each(|_| Work::end(End::Success));
        service.sleep_until(at(24 * day, 10)).await;
        let healthy: Vec<_> = db.take_reports().into_iter().filter(|id| *id >= 10).collect();
        assert_eq!(healthy, Vec::from_iter(10..100), "day {day}");
    }
}

#[tokio::test(start_paused = true)]
async fn reports_start_although_the_first_query_for_the_tenants_hangs() {
    let (service, db) = (Service::starting_at(at(0, 0)), Pool::default());
    db.tenants.lock().insert(7, at(0, 0));
    *db.next_query_hangs.lock() = true;
    Work::end(End::Success);
    let _reports = Running::start(run_reports(service.instance(), db.clone()));
    service.sleep_until(at(0, 5)).await;
    assert_eq!(db.take_reports(), [7]);
}
