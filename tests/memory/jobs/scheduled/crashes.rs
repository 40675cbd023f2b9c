//! Runs whose process is killed.

use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;

use super::*;

fn short() -> Schedule {
    nightly().start_within(MINUTE)
}

/// Kills each instance whose run has begun and starts a new one, until `end`.
async fn crash_loop(
    service: &Service,
    schedule: &Schedule,
    instances: usize,
    end: Duration,
) -> Vec<Instance> {
    let mut instances: Vec<_> = (0..instances).map(|_| service.start(schedule, hangs)).collect();
    while service.now() < end {
        sleep(secs(5)).await;
        let runner = service.starts().last().map(|start| start.instance);
        if let Some(index) = instances.iter().position(|instance| Some(instance.number) == runner) {
            instances.swap_remove(index).kill();
            instances.push(service.start(schedule, hangs));
        }
    }
    instances
}

#[tokio::test(start_paused = true)]
async fn job_that_crashes_its_process_is_retried_promptly_once_and_then_with_delays() {
    for (instances, max_tries) in [(1, 10), (3, 10), (3, 1), (3, 4)] {
        let service = Service::at(2 * HOUR);
        let _instances = crash_loop(&service, &nightly().max_tries(max_tries), instances, 4 * HOUR).await;
        let starts = service.starts();
        assert_eq!(starts.len(), max_tries as usize, "{starts:?}");
        for (index, pair) in starts.windows(2).enumerate() {
            let pause = pair[1].time - pair[0].time;
            assert!(if index == 0 { pause < secs(40) } else { pause > 6 * MINUTE }, "{starts:?}");
        }
        let texts = ["ERROR", "job interrupted", "lock=\"bills\"", "tick=2027-01-07T02:00:00Z"];
        assert_eq!(service.check_logged(&texts), starts.len());
        assert_eq!(service.check_logged(&["job interrupted", "will not be retried"]), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn job_deadline_gauge_does_not_advance_past_a_crashed_run_after_a_restart() {
    let service = Service::at(2 * HOUR);
    for day in [Duration::ZERO, DAY] {
        service.until(day + 2 * HOUR).await;
        drop(crash_loop(&service, &short(), 1, day + 2 * HOUR + 2 * MINUTE).await);
    }
    let _instance = service.start(&short(), succeeds);
    sleep(secs(1)).await;
    assert_eq!(service.time_in(JOB_DEADLINE), 2 * HOUR + MINUTE);
    service.until(3 * DAY).await;
    assert_eq!(
        [JOB_LAST_SUCCESS, JOB_DEADLINE].map(|name| service.time_in(name)),
        [2 * DAY + 2 * HOUR, 3 * DAY + 2 * HOUR + MINUTE]
    );
}

#[tokio::test(start_paused = true)]
async fn weekly_job_with_a_short_start_window_is_retried_after_its_process_is_killed() {
    for window in [secs(6), secs(15), secs(30)] {
        let (service, schedule) = (Service::at(Duration::ZERO), every(7 * DAY).start_within(window));
        let killed = service.start(&schedule, hangs);
        sleep(secs(1)).await;
        let _other = service.start(&schedule, succeeds);
        killed.kill();
        sleep(MINUTE).await;
        assert_eq!(service.ticks(), [Duration::ZERO; 2], "{window:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_killed_after_its_start_window_is_logged_and_counted_as_missed() {
    let only = at(2 * HOUR);
    let once = Schedule::from_fn(move |after| (after < only).then_some(only)).start_within(MINUTE);
    for (schedule, has_standby) in [(short(), true), (short(), false), (once.clone(), true), (once, false)] {
        let service = Service::at(2 * HOUR);
        let killed = service.start(&schedule, hangs);
        sleep(secs(1)).await;
        let standby = has_standby.then(|| service.start(&schedule, succeeds));
        service.until(2 * HOUR + 3 * MINUTE).await;
        assert_eq!(service.missed(), 0.0);
        killed.kill();
        let _survivor = standby.unwrap_or_else(|| service.start(&schedule, succeeds));
        sleep(MINUTE).await;
        assert_eq!((service.ticks().len(), service.missed()), (1, 1.0));
        service.check_logged(&["job interrupted", "tick=2027-01-07T02:00:00Z"]);
        service.check_logged(&["job missed a tick", "tick=2027-01-07T02:00:00Z"]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_stopped_by_a_drain_after_its_start_window_counts_as_missed_on_both_instances() {
    let service = Service::at(2 * HOUR);
    let leaving = service.start(&short(), hangs);
    sleep(secs(1)).await;
    let _staying = service.start(&short(), succeeds);
    service.until(2 * HOUR + 3 * MINUTE).await;
    leaving.locker.drain(secs(1)).await;
    sleep(MINUTE).await;
    assert_eq!((service.ticks().len(), service.missed()), (1, 2.0));
    service.check_logged(&[
        "job stopped before it finished: this scheduled run will not be retried",
        "tick=2027-01-07T02:00:00Z",
    ]);
}

#[tokio::test(start_paused = true)]
async fn job_that_succeeds_after_its_start_window_is_not_counted_as_missed_by_the_standby() {
    let service = Service::at(2 * HOUR);
    let slow = service.start(&short(), async |_| {
        sleep(3 * MINUTE).await;
        Ok(())
    });
    sleep(secs(1)).await;
    let _standby = service.start(&short(), succeeds);
    service.until(2 * HOUR + 4 * MINUTE).await;
    drop(slow);
    sleep(secs(1)).await;
    assert_eq!((service.time_in(JOB_DEADLINE), service.missed()), (DAY + 2 * HOUR + MINUTE, 0.0));
}
