//! How many times a tick is tried, and by which instance.

use super::*;

#[tokio::test(start_paused = true)]
async fn failed_job_is_retried_on_a_different_instance() {
    for window in [secs(1), MINUTE, HOUR] {
        let service = Service::at(2 * HOUR);
        let schedule = nightly().start_within(window);
        // The broken instances are nearer to the store, so they win every race.
        let _broken = [(); 2].map(|()| service.start(&schedule, fails));
        let healthy = service.start(&schedule, succeeds);
        healthy.store_does(Act::Distant(ms(1)));
        service.until(4 * HOUR).await;
        let instances: Vec<_> = service.starts().iter().map(|start| start.instance).collect();
        assert!(matches!(instances[..], [0, 1, 2] | [1, 0, 2]), "{window:?}: {instances:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failing_job_runs_max_tries_times_per_tick_across_all_instances() {
    for (instances, max_tries) in [(1, 1), (3, 1), (3, 3), (1, 10), (3, 10), (2, 40)] {
        let service = Service::at(2 * HOUR);
        let start = |_| service.start(&nightly().max_tries(max_tries), fails);
        let _instances: Vec<_> = (0..instances).map(start).collect();
        service.until(DAY).await;
        assert_eq!(service.ticks().len(), max_tries as usize, "{instances} instances");
        let pause = HOUR / max_tries.max(10);
        assert!(service.starts().windows(2).all(|pair| pair[1].time - pair[0].time >= pause));
        assert_eq!(service.missed(), f64::from(instances));
        service.check_logged(&[
            "will not be retried",
            "tick=2027-01-07T02:00:00Z",
            &format!("try={max_tries}"),
        ]);
        service.until(2 * DAY).await;
        assert_eq!(service.ticks().len(), 2 * max_tries as usize);
    }
}

#[tokio::test(start_paused = true)]
async fn process_restarts_reset_neither_the_try_count_nor_the_retry_delay_of_a_job() {
    let service = Service::at(2 * HOUR);
    for _ in 0..60 {
        let _instance = service.start(&nightly().max_tries(3), fails);
        sleep(MINUTE).await;
    }
    let minutes: Vec<_> = service.starts().iter().map(|start| start.time.as_secs() / 60 - 120).collect();
    assert_eq!(minutes, [0, 6, 12]);
}

#[tokio::test(start_paused = true)]
async fn job_run_stopped_by_a_drain_counts_toward_max_tries() {
    for (max_tries, expected) in [(1, 1), (2, 2)] {
        let service = Service::at(2 * HOUR);
        let leaving = service.start(&nightly().max_tries(max_tries), hangs);
        sleep(secs(1)).await;
        let _staying = service.start(&nightly().max_tries(max_tries), succeeds);
        leaving.locker.drain(secs(1)).await;
        sleep(secs(32)).await; // the stopped run's locks expire
        assert_eq!(service.ticks().len(), expected);
        assert_eq!(service.logged.lines_with("interrupted"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_max_tries_1_still_runs_after_a_store_failure_before_its_start() {
    for acts in [vec![Act::LoseReply], vec![Act::Hang], vec![Act::LoseReply, Act::Hang, Act::Hang]] {
        let service = Service::at(2 * HOUR);
        let instances = [(); 2].map(|()| service.start(&nightly().max_tries(1), succeeds));
        service.until(DAY).await;
        // From the second tick on, a try is counted with a handover.
        instances.iter().for_each(|instance| instance.store.next(Op::HandOver, acts.clone()));
        service.until(2 * DAY).await;
        assert_eq!(service.ticks(), [2 * HOUR, DAY + 2 * HOUR], "{acts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn max_tries_zero_logs_an_error_and_runs_the_job_once() {
    let service = Service::at(2 * HOUR);
    let _instance = service.start(&nightly().max_tries(0), fails);
    service.until(DAY).await;
    assert_eq!(service.ticks().len(), 1);
    service.check_logged(&["ERROR", "max_tries is 0"]);
}

#[tokio::test(start_paused = true)]
async fn two_schedules_for_one_job_do_not_reset_each_others_try_count() {
    let service = Service::at(2 * HOUR + MINUTE);
    let _instances = [nightly(), nightly().offset(2 * HOUR + MINUTE)].map(|one| service.start(&one, fails));
    service.until(DAY).await;
    assert!(service.ticks().len() <= 11, "{:?}", service.ticks());
}

#[tokio::test(start_paused = true)]
async fn failing_instance_whose_clock_is_ahead_does_not_stop_the_others() {
    for (period, ahead) in [(5, 1), (5, 6), (5, 12), (60, 90), (60, 290)] {
        let (service, schedule) = (Service::at(ms(500)), every(secs(period)).not_before(at(secs(1))));
        let clock = Clock::tokio_at(at(ms(500) + secs(ahead)));
        let broken = service.start_with(clock, &LockKey::of_job("bills"), &schedule, fails);
        let _healthy = [(); 2].map(|()| service.start(&schedule, async |_| Ok(())));
        sleep(secs(period) * 10).await;
        let starts = service.starts().into_iter().filter(|start| start.instance != broken.number);
        let ticks: Vec<_> = starts.map(|start| start.tick.as_secs() / period).collect();
        assert_eq!(ticks, Vec::from_iter(1..=10), "{period} s, {ahead} s ahead");
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_max_tries_1_never_repeats_a_tick_if_one_clock_is_ahead() {
    for (period, ahead) in [(5, 1), (5, 6), (5, 12), (60, 90), (60, 290)] {
        let (service, schedule) = (Service::at(ms(500)), every(secs(period)).max_tries(1));
        let clock = Clock::tokio_at(at(ms(500) + secs(ahead)));
        let _ahead = service.start_with(clock, &LockKey::of_job("bills"), &schedule, fails);
        // These instances start at all times of a period, and remember no try.
        for _ in 0..100 {
            let _instance = service.start(&schedule, fails);
            sleep(secs(period) / 10).await;
        }
        let ticks = service.ticks();
        let distinct = std::collections::BTreeSet::from_iter(&ticks).len();
        assert!(distinct >= 10 && distinct == ticks.len(), "{period} s, {ahead} s ahead: {ticks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_without_retries_moves_to_another_instance_for_the_runs_after_a_failure() {
    let (service, schedule) = (Service::at(Duration::ZERO), every(secs(10)).max_tries(1));
    let _broken = service.start(&schedule, fails);
    let healthy = service.start(&schedule, succeeds);
    healthy.store_does(Act::Distant(ms(1)));
    sleep(secs(45)).await;
    assert_eq!(Vec::from_iter(service.starts().iter().map(|start| start.instance)), [0, 1, 1, 1, 1]);
}
