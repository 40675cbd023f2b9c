//! What the log and the metrics show about a job.

use tower_redis_lock::OnLost;
use tower_redis_lock::telemetry::names::{ACQUISITIONS, JOB_LAST_SUCCESS, JOB_RUNS};

use super::*;

#[tokio::test(start_paused = true)]
async fn healthy_job_logs_only_one_line_at_startup_and_one_per_successful_run() {
    let service = Service::at(HOUR);
    let _instances = [(); 2].map(|()| service.start(&nightly(), succeeds));
    service.until(2 * DAY).await;
    assert_eq!(service.check_logged(&["INFO", "job scheduled", "tick=2027-01-07T02:00:00Z"]), 2);
    for tick in ["tick=2027-01-07T02:00:00Z", "tick=2027-01-08T02:00:00Z"] {
        assert_eq!(service.check_logged(&["INFO", "job succeeded", tick, "try=1", "duration=200ms"]), 1);
    }
    assert_eq!(service.logged.lines_with("lock=\"bills\"").len(), 4, "{}", service.logged.text());
}

#[tokio::test(start_paused = true)]
async fn job_with_a_period_under_a_minute_does_not_log_successes_at_info() {
    let service = Service::at(Duration::ZERO);
    let _instance = service.start(&every(secs(59)), succeeds);
    service.until(5 * MINUTE).await;
    assert!(service.ticks().len() >= 5);
    assert_eq!(service.logged.lines_with("job succeeded"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn schedule_function_that_ignores_its_argument_logs_an_error() {
    let service = Service::at(MINUTE);
    let began = Instant::now();
    let upcoming = move |_| Some(at(HOUR * ((MINUTE + began.elapsed()).as_secs() / 3600 + 1) as u32));
    let _instance = service.start(&Schedule::from_fn(upcoming), succeeds);
    sleep(secs(1)).await;
    service.check_logged(&["ERROR", "schedule is faulty", "did not advance"]);
}

#[tokio::test(start_paused = true)]
async fn schedule_function_that_returns_a_constant_time_runs_the_job_once() {
    let service = Service::at(MINUTE);
    let _instance = service.start(&Schedule::from_fn(|_| Some(at(HOUR))), succeeds);
    service.until(2 * HOUR).await;
    assert_eq!(service.ticks(), [HOUR]);
}

#[tokio::test(start_paused = true)]
async fn store_outage_when_a_job_is_due_is_not_counted_as_an_acquisition_error() {
    let service = Service::at(2 * HOUR - secs(1));
    let instance = service.start(&nightly(), succeeds);
    instance.store_does(Act::Fail(StoreErrorKind::Connect));
    sleep(secs(6)).await;
    instance.store_does(Act::Do);
    sleep(secs(3)).await;
    assert_eq!(
        (service.ticks().len(), service.recorded.sum(ACQUISITIONS, &[("outcome", "error")])),
        (1, 0.0)
    );
}

#[tokio::test(start_paused = true)]
async fn job_deadline_gauge_survives_a_drain_but_is_cleared_when_the_job_is_aborted() {
    let service = Service::at(HOUR);
    let drained = service.start(&nightly(), succeeds);
    sleep(secs(1)).await;
    drained.locker.drain(secs(1)).await;
    drained.job.end().await;
    assert_eq!(service.time_in(JOB_DEADLINE), 3 * HOUR);
    let aborted = service.start(&nightly(), hangs);
    service.until(2 * HOUR + secs(1)).await;
    drop(aborted);
    sleep(secs(1)).await;
    assert!(service.has_no_deadline(), "{}", service.recorded.text());
}

#[tokio::test(start_paused = true)]
async fn restart_with_a_changed_schedule_keeps_the_last_success_and_is_not_overdue() {
    // The old schedule has run at 02:00, and the deployment is at 10:00.
    for (schedule, deadline) in [
        (nightly(), DAY + 3 * HOUR),
        (nightly().offset(HOUR), DAY + 2 * HOUR),
        (nightly().offset(4 * HOUR), DAY + 5 * HOUR),
        (every(7 * DAY), 7 * DAY + HOUR),
        (every(3 * HOUR).start_within(MINUTE), 12 * HOUR + MINUTE),
    ] {
        let service = Service::at(2 * HOUR);
        let old = service.start(&nightly(), succeeds);
        service.until(10 * HOUR).await;
        drop(old);
        let _new = service.start(&schedule, succeeds);
        sleep(secs(1)).await;
        assert_eq!([JOB_LAST_SUCCESS, JOB_DEADLINE].map(|name| service.time_in(name)), [2 * HOUR, deadline]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_is_overdue_at_startup_if_a_tick_passed_while_no_instance_ran() {
    let service = Service::at(2 * HOUR);
    let old = service.start(&nightly(), succeeds);
    service.until(10 * HOUR).await;
    drop(old);
    service.until(DAY + 10 * HOUR).await;
    let _new = service.start(&nightly(), succeeds);
    sleep(secs(1)).await;
    assert_eq!(service.time_in(JOB_DEADLINE), DAY + 3 * HOUR);
}

#[tokio::test(start_paused = true)]
async fn run_that_exceeds_max_hold_fails_only_if_it_is_stopped() {
    for (on_lost, outcome) in [(OnLost::Abort, "failed"), (OnLost::Notify, "succeeded")] {
        let service = Service::at(HOUR);
        let settings = LockSettings::builder().max_hold(MINUTE).on_lost(on_lost).build().unwrap();
        let slow = async |run| {
            sleep(MINUTE + secs(1)).await;
            succeeds(run).await
        };
        let _job = Running::start(service.locker().with_settings(settings).run_on_schedule(
            "bills",
            nightly(),
            slow,
        ));
        service.until(2 * HOUR + MINUTE + secs(2)).await;
        assert_eq!(service.recorded.sum(JOB_RUNS, &[("outcome", outcome)]), 1.0);
        assert_eq!(service.recorded.sum(JOB_RUNS, &[]), 1.0);
    }
}
