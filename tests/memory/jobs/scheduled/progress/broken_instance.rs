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
async fn instance_that_fails_immediately_costs_no_report() {
    reports(secs(0)).start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn instance_that_fails_immediately_costs_no_report_in_a_window_of_an_hour() {
    Scenario { window: HOUR, ..reports(secs(0)) }.start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn instance_that_fails_after_100_ms_costs_no_report() {
    reports(ms(100)).start().check_none_lost_in(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn instance_that_fails_immediately_costs_at_most_a_third_of_the_reports_with_one_try() {
    let fleet = Scenario { max_tries: Some(1), window: HOUR, ..reports(secs(0)) }.start();
    let (lost, due) = (fleet.lost_in(0).await.len(), fleet.scenario.healthy);
    assert!(lost <= due / 3, "{lost} of {due} were lost");
}
