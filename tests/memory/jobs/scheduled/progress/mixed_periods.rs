//! Daily jobs share their name and their `max_concurrent` with jobs that are due every minute.

use super::*;

fn mixed() -> Scenario {
    let (healthy, frequent, limit) = size((30, 2, Some(2)), (100, 5, Some(10)));
    Scenario { healthy, frequent, limit, ..Scenario::default() }
}

async fn check_no_run_is_lost(scenario: Scenario) {
    let fleet = scenario.start();
    assert_eq!(fleet.frequent_runs_lost_in(60).await, 0, "{:?}", fleet.scenario);
    fleet.check_none_lost_in(0..1).await;
}

#[tokio::test(start_paused = true)]
async fn frequent_jobs_lose_no_run_while_daily_jobs_always_fail() {
    for (healthy, failing) in size([(24, 6), (2, 40)], [(80, 20), (50, 400)]) {
        check_no_run_is_lost(Scenario { healthy, failing, ..mixed() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn frequent_jobs_lose_no_run_while_the_database_of_the_daily_jobs_is_down() {
    check_no_run_is_lost(Scenario { healthy_instances: 3, database_outage: secs(0)..30 * MINUTE, ..mixed() })
        .await;
}

#[tokio::test(start_paused = true)]
async fn broken_instance_takes_few_tries_of_daily_jobs_although_others_are_due_every_minute() {
    let (healthy, broken_instance) = (size(90, 900), Some(secs(0)));
    let fleet =
        Scenario { healthy_instances: 2, broken_instance, healthy, max_tries: Some(1), ..mixed() }.start();
    fleet.until(10 * MINUTE).await;
    assert!(fleet.never_succeeded() <= healthy / 3, "{} of {healthy} were lost", fleet.never_succeeded());
}

#[tokio::test(start_paused = true)]
async fn least_recently_tried_jobs_start_first_although_their_windows_differ() {
    let (period, window, short_period) = (10 * MINUTE, secs(50), secs(150));
    let scenario =
        Scenario { healthy: 20, frequent: 20, limit: Some(1), period, window, short_period, ..mixed() };
    scenario.start().check_none_lost_in(1..4).await;
}
