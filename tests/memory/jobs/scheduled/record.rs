//! The record of a job: a tick does not run if the job has succeeded for it, or for a later one.

use test_support::doubles::key;
use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;

use super::*;

#[tokio::test(start_paused = true)]
async fn finished_run_is_not_repeated_after_the_allowed_start_delay_is_increased() {
    let service = Service::at(HOUR);
    let old = service.start(&nightly(), succeeds);
    service.until(10 * HOUR).await;
    drop(old);
    let _new = service.start(&nightly().start_within(12 * HOUR), succeeds);
    service.until(DAY + 3 * HOUR).await;
    assert_eq!((service.ticks(), service.missed()), (vec![2 * HOUR, DAY + 2 * HOUR], 0.0));
}

#[tokio::test(start_paused = true)]
async fn lengthening_the_job_period_starts_no_run_scheduled_before_the_last_success() {
    for period in [HOUR, DAY, 7 * DAY] {
        let service = Service::at(26 * MINUTE);
        let old = service.start(&every(5 * MINUTE), succeeds);
        service.until(31 * MINUTE).await;
        let _new = service.start(&every(period), succeeds);
        service.until(32 * MINUTE).await;
        drop(old);
        service.until(period + MINUTE).await;
        assert_eq!(service.ticks(), [25 * MINUTE, 30 * MINUTE, period]);
    }
}

#[tokio::test(start_paused = true)]
async fn finished_run_is_not_repeated_after_all_instances_were_down_for_six_days() {
    let service = Service::at(Duration::ZERO);
    let old = service.start(&every(MINUTE), succeeds);
    service.until(secs(1)).await;
    drop(old);
    service.until(6 * DAY).await;
    let _new = service.start(&every(7 * DAY).start_within(7 * DAY), succeeds);
    sleep(MINUTE).await;
    assert_eq!(service.ticks(), [Duration::ZERO]);
}

#[tokio::test(start_paused = true)]
async fn stored_state_of_a_job_that_is_no_longer_scheduled_expires() {
    let service = Service::at(2 * HOUR);
    let instance = service.start(&nightly(), succeeds);
    sleep(MINUTE).await;
    drop(instance);
    sleep(10 * DAY).await;
    assert!(service.memory.is_empty());
}

#[tokio::test(start_paused = true)]
async fn job_success_dated_a_year_in_the_future_is_ignored_and_logged() {
    let service = Service::at(secs(30));
    let ahead = Clock::tokio_at(at(365 * DAY));
    let wrong = service.start_with(ahead, &LockKey::of_job("bills"), &every(MINUTE), succeeds);
    sleep(secs(1)).await;
    drop(wrong);
    let _right = [(); 2].map(|()| service.start(&every(MINUTE), succeeds));
    service.until(secs(150)).await;
    assert_eq!(service.ticks(), [365 * DAY, Duration::ZERO, MINUTE, 2 * MINUTE]);
    assert_eq!(service.time_in(JOB_LAST_SUCCESS), 2 * MINUTE);
    service.check_logged(&["WARN", "record is ignored", "tick=2028-01-07T00:00:00Z"]);
}

#[tokio::test(start_paused = true)]
async fn tick_marked_finished_by_version_0_1_3_counts_as_a_success_and_does_not_rerun() {
    let service = Service::at(2 * HOUR + MINUTE);
    let tick = at(2 * HOUR).duration_since(UNIX_EPOCH).unwrap().as_millis();
    let mark = key(&format!("job::bills:{tick}"));
    service.locker().with_lock(&mark, async |held| held.hold_at_least(HOUR)).await.unwrap();
    let first = service.start(&nightly(), succeeds);
    service.until(10 * HOUR).await;
    drop(first);
    let _second = service.start(&nightly().start_within(12 * HOUR), succeeds);
    sleep(HOUR).await;
    assert_eq!((service.ticks(), service.time_in(JOB_LAST_SUCCESS)), (vec![], 2 * HOUR));
}

#[tokio::test(start_paused = true)]
async fn success_during_an_outage_is_recorded_afterwards() {
    let service = Service::at(2 * HOUR);
    let first = service.start(&nightly(), succeeds);
    sleep(ms(100)).await;
    first.store_does(Act::Fail(StoreErrorKind::Connect));
    sleep(2 * MINUTE).await;
    first.store_does(Act::Do);
    service.until(10 * HOUR).await;
    drop(first);
    let _second = service.start(&nightly().start_within(12 * HOUR), succeeds);
    sleep(HOUR).await;
    assert_eq!((service.ticks(), service.missed()), (vec![2 * HOUR], 0.0));
    assert_eq!(service.logged.lines_with("interrupted"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn runs_scheduled_earlier_than_not_before_are_skipped_and_not_counted_as_missed() {
    let service = Service::at(2 * HOUR + MINUTE);
    let _instance = service.start(&nightly().not_before(at(DAY + 3 * HOUR)), succeeds);
    service.until(2 * DAY).await;
    assert_eq!(service.time_in(JOB_DEADLINE), 2 * DAY + 3 * HOUR);
    service.until(3 * DAY).await;
    assert_eq!((service.ticks(), service.missed()), (vec![2 * DAY + 2 * HOUR], 0.0));
}

#[tokio::test(start_paused = true)]
async fn stale_job_record_restored_from_a_snapshot_is_not_reported_as_a_crash() {
    let service = Service::at(2 * HOUR);
    let instance = service.start(&nightly(), succeeds);
    let record = key("job::bills:record");
    let token = async || instance.locker.holder(&record).await.unwrap().unwrap().token().unwrap().clone();
    sleep(ms(100)).await;
    let running = token().await;
    service.until(DAY + 2 * HOUR - secs(1)).await;
    instance.store.free_as(&record, &token().await);
    instance.store.rival_takes_as(&record, running);
    sleep(MINUTE).await;
    assert_eq!((service.ticks().len(), service.missed()), (2, 0.0));
    assert_eq!(service.logged.lines_with("interrupted"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn aborted_run_is_not_counted_as_missed_if_the_job_restarts_with_a_later_not_before() {
    let service = Service::at(2 * HOUR);
    let removed = service.start(&nightly(), hangs);
    sleep(secs(1)).await;
    drop(removed);
    sleep(secs(1)).await;
    let _created = service.start(&nightly().not_before(at(service.now())), succeeds);
    sleep(MINUTE).await;
    assert_eq!((service.missed(), service.time_in(JOB_DEADLINE)), (0.0, DAY + 3 * HOUR));
}
