//! All work fails on one of three instances.

use super::*;

/// The healthy instances need half of the window.
fn reports(fails_after: Duration) -> Scenario {
    let (healthy, limit, window) = size((90, Some(2), secs(90)), (900, Some(10), secs(180)));
    Scenario {
        healthy_instances: 2,
        broken_instance: Some(fails_after),
        healthy,
        limit,
        window,
        ..Scenario::default()
    }
}

#[tokio::test(start_paused = true)]
async fn every_job_succeeds_even_if_one_instance_fails_all_its_runs_immediately() {
    reports(secs(0)).start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn every_job_succeeds_within_an_hour_even_if_one_instance_fails_all_its_runs_immediately() {
    Scenario { window: HOUR, ..reports(secs(0)) }.start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn every_job_succeeds_even_if_one_instance_fails_all_its_runs_after_100_ms() {
    reports(ms(100)).start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn at_most_a_third_of_the_jobs_fail_with_one_broken_instance_and_no_retries() {
    let fleet = Scenario { max_tries: Some(1), window: HOUR, ..reports(secs(0)) }.start();
    let (lost, due) = (fleet.lost_in(0).await.len(), fleet.scenario.healthy);
    assert!(lost <= due / 3, "{lost} of {due} were lost");
}

#[tokio::test(start_paused = true)]
async fn tenants_take_turns_on_an_overloaded_instance_while_a_broken_one_tries_them_all() {
    // The healthy instance can start 10 of the 30 runs at each tick.
    let (healthy, period, window) = (30, secs(30), secs(9));
    let fleet =
        Scenario { healthy_instances: 1, healthy, limit: Some(2), period, window, ..reports(secs(0)) }
            .start();
    fleet.until(4 * period).await;
    assert_eq!(fleet.never_succeeded(), 0, "{:?}", fleet.successes());
}
