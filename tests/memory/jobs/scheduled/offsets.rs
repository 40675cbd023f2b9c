//! What `Schedule::offset` says about spreading jobs. Each test begins at 23:00, when the window of
//! that day's tick has closed, and counts the runs of the next three days.

use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;

use super::*;

/// The offsets or sleeps that three instances could have drawn at random.
const RANDOM: [Duration; 3] = [secs(97), secs(431), secs(260)];

fn offset_of_tenant(id: u64) -> Duration {
    Duration::from_secs(id % 3600)
}

/// Lets three days pass, and returns how many runs started on each.
async fn runs_per_day(service: &Service) -> [usize; 3] {
    service.until(3 * DAY + 23 * HOUR).await;
    let starts = service.starts();
    [1, 2, 3].map(|day| starts.iter().filter(|start| start.time.as_secs() / DAY.as_secs() == day).count())
}

#[tokio::test(start_paused = true)]
async fn three_instances_with_different_offsets_run_the_job_three_times_a_day_without_a_warning() {
    let service = Service::at(23 * HOUR);
    let _instances = RANDOM.map(|offset| service.start(&every(DAY).offset(offset), succeeds));
    // Each locker has already warned about its empty prefix.
    let startup = service.logged.text().len();
    assert_eq!(runs_per_day(&service).await, [3, 3, 3]);
    let log = &service.logged.text()[startup..];
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
}

#[tokio::test(start_paused = true)]
async fn three_instances_with_an_offset_from_the_tenants_id_run_the_job_once_a_day() {
    let service = Service::at(23 * HOUR);
    let _instances = [(); 3].map(|()| service.start(&every(DAY).offset(offset_of_tenant(7242)), succeeds));
    assert_eq!(runs_per_day(&service).await, [1, 1, 1]);
    assert_eq!(service.ticks(), [1, 2, 3].map(|day| day * DAY + secs(42)));
}

#[tokio::test(start_paused = true)]
async fn restart_with_a_later_offset_repeats_the_days_run_and_with_the_same_offset_does_not() {
    for (offset_after_restart, expected) in [(RANDOM[1], [2, 1, 1]), (RANDOM[0], [1, 1, 1])] {
        let service = Service::at(23 * HOUR);
        let instance = service.start(&every(DAY).offset(RANDOM[0]), succeeds);
        service.until(DAY + 30 * MINUTE).await;
        instance.kill();
        let _restarted = service.start(&every(DAY).offset(offset_after_restart), succeeds);
        assert_eq!(runs_per_day(&service).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn three_instances_with_different_sleeps_at_the_start_of_the_run_run_the_job_once_a_day() {
    let service = Service::at(23 * HOUR);
    let _instances = RANDOM.map(|jitter| {
        service.start(&every(DAY), move |run| async move {
            sleep(jitter).await;
            succeeds(run).await
        })
    });
    assert_eq!(runs_per_day(&service).await, [1, 1, 1]);
    assert_eq!(service.time_in(JOB_LAST_SUCCESS), 3 * DAY);
    assert_eq!(service.missed(), 0.0);
}

#[tokio::test(start_paused = true)]
async fn run_that_fails_after_its_sleep_is_retried_only_if_the_sleep_is_shorter_than_the_window() {
    for (jitter, expected) in [(MINUTE, [2, 2, 2]), (11 * MINUTE, [1, 1, 1])] {
        let service = Service::at(23 * HOUR);
        let schedule = every(DAY).start_within(10 * MINUTE).max_tries(2);
        let _instance = service.start(&schedule, move |run| async move {
            sleep(jitter).await;
            fails(run).await
        });
        assert_eq!(runs_per_day(&service).await, expected);
    }
}
