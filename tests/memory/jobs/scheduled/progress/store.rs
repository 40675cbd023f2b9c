//! The store loses its data, or is far away.

use super::*;

fn without_limit(healthy: usize, work: Duration) -> Scenario {
    Scenario { healthy_instances: 3, healthy, work, limit: None, ..Scenario::default() }
}

#[tokio::test(start_paused = true)]
async fn no_job_reruns_if_the_store_loses_its_data_a_second_after_the_last_run() {
    for (work, limit) in [(secs(2), None), (ms(100), None), (secs(12), None), (secs(2), Some(20))] {
        let fleet = Scenario { limit, ..without_limit(size(80, 300), work) }.start();
        while fleet.never_succeeded() > 0 {
            assert!(fleet.first_tick.elapsed() < MINUTE);
            sleep(ms(50)).await;
        }
        sleep(secs(1)).await;
        fleet.store.restart_with(MemoryStore::with_clock(Clock::tokio()));
        sleep(MINUTE).await;
        assert_eq!(fleet.overlaps_and_repeats(), (0, 0), "{:?}", fleet.scenario);
    }
}

#[tokio::test(start_paused = true)]
async fn standby_sends_under_three_commands_a_second_per_job_running_on_another_instance() {
    let fleet = without_limit(100, HOUR).start();
    fleet.until(secs(5)).await;
    let before = fleet.store.commands();
    sleep(secs(10)).await;
    let per_second = (fleet.store.commands() - before) / 10;
    assert!(per_second < 3 * 2 * 100, "{per_second}");
}

fn distant() -> Scenario {
    let (healthy, period) = size((240, secs(2)), (600, secs(5)));
    Scenario {
        healthy,
        period,
        window: period,
        work: ms(10),
        limit: None,
        round_trip: ms(70),
        ..Scenario::default()
    }
}

#[tokio::test(start_paused = true)]
async fn no_run_is_missed_at_120_jobs_a_second_with_70_ms_store_latency() {
    distant().start().check_none_lost_in(0..4).await;
}

/// No number of concurrent commands lets this store run all jobs: it executes 500 commands a
/// second.
fn overloaded() -> Scenario {
    Scenario { per_command: ms(2), ..distant() }
}

#[tokio::test(start_paused = true)]
async fn no_job_is_starved_if_the_store_is_too_slow_to_run_every_job_each_period() {
    let fleet = overloaded().start();
    fleet.until(8 * fleet.scenario.period).await;
    assert_eq!(fleet.never_succeeded(), 0, "of {} runs", fleet.successes().iter().sum::<usize>());
}

#[tokio::test(start_paused = true)]
async fn log_blames_the_slow_store_for_the_scheduled_runs_missed_because_of_it() {
    let (logged, mut fleet) = (Logged::start(), overloaded().start());
    fleet.until(4 * fleet.scenario.period).await;
    // With less load, even the jobs that have waited for several ticks get to report them.
    fleet.tasks.truncate(60);
    fleet.until(6 * fleet.scenario.period).await;
    let lines = logged.lines_with("job missed a tick");
    let others: Vec<_> = lines.iter().filter(|line| !line.contains("the store is too slow")).collect();
    assert!(!lines.is_empty());
    assert!(others.is_empty(), "{} of {} lines, such as {:?}", others.len(), lines.len(), others.last());
}
