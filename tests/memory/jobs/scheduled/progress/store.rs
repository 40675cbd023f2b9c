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
    check_each_miss_blames_the_store().await;
}

/// With this seed, a job starts a tick late because of the store. The job waits for less than half
/// of that tick's window, but still reaches the next tick late, and misses it.
#[tokio::test(start_paused = true)]
async fn log_blames_the_slow_store_for_a_delay_that_spans_three_ticks() {
    fastrand::seed(6);
    check_each_miss_blames_the_store().await;
}

async fn check_each_miss_blames_the_store() {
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

#[tokio::test(start_paused = true)]
async fn log_does_not_blame_a_past_overload_for_ticks_missed_by_failing_work() {
    let outage = 3 * overloaded().period..DAY;
    check_no_late_miss_blames_the_store(Scenario { database_outage: outage, ..overloaded() }, 4).await;
}

/// With its commands, a run takes just over two periods, so a job that is late once stays late.
#[tokio::test(start_paused = true)]
async fn log_does_not_blame_a_past_overload_for_ticks_missed_by_long_runs() {
    let (period, round_trip) = (secs(5), ms(400));
    let work = 2 * period - ms(2500);
    let scenario = Scenario { healthy: 1500, period, window: period, work, round_trip, ..distant() };
    check_no_late_miss_blames_the_store(scenario, 1).await;
}

/// Ends the overload by stopping most jobs. The others keep missing ticks for a reason of their own.
async fn check_no_late_miss_blames_the_store(scenario: Scenario, overloaded_ticks: u32) {
    let (logged, mut fleet) = (Logged::start(), scenario.start());
    fleet.until(overloaded_ticks * fleet.scenario.period).await;
    fleet.tasks = fleet.tasks.into_iter().step_by(fleet.scenario.healthy / 15).collect();
    fleet.until((overloaded_ticks + 6) * fleet.scenario.period).await;
    let count = || ["job missed a tick", "the store is too slow"].map(|text| logged.lines_with(text).len());
    let [missed_before, blamed_before] = count();
    assert!(blamed_before > 0, "the store was not overloaded");
    // The rate limit of the log admits more lines after a minute.
    sleep(MINUTE).await;
    let [missed, blamed] = count();
    assert!(missed > missed_before, "no tick was missed after the overload");
    assert_eq!(blamed - blamed_before, 0, "of {} lines", missed - missed_before);
}
