//! Work fails or hangs on the only instance, which must not slow down as if it were broken.

use super::*;

/// The healthy tenants need half of the window.
fn tight(limit: u32) -> Scenario {
    Scenario { healthy: 10 * limit as usize, limit: Some(limit), window: secs(42), ..Scenario::default() }
}

#[tokio::test(start_paused = true)]
async fn ten_hanging_jobs_do_not_make_the_other_90_miss_a_run_if_max_hold_is_set() {
    let scenario = Scenario { healthy: 90, hanging: 10, max_hold: Some(2 * MINUTE), ..Scenario::default() };
    scenario.start().check_none_lost_in(0..3).await;
}

#[tokio::test(start_paused = true)]
async fn three_failing_jobs_do_not_make_healthy_jobs_miss_a_run() {
    for limit in [1, 5] {
        Scenario { failing: 3, period: MINUTE, ..tight(limit) }.start().check_none_lost_in(0..3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn many_failing_jobs_do_not_make_healthy_jobs_miss_a_run() {
    for (limit, failing) in [(3, 30), (1, size(150, 900))] {
        Scenario { failing, ..tight(limit) }.start().check_none_lost_in(0..2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_job_succeeds_in_time_despite_a_10_s_database_outage() {
    for (limit, begins) in [(1, secs(0)), (5, secs(0)), (5, secs(9))] {
        let database_outage = begins..begins + secs(10);
        Scenario { database_outage, ..tight(limit) }.start().check_none_lost_in(0..2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn drain_after_many_failures_ends_all_jobs_immediately() {
    let fleet = Scenario { healthy: 0, failing: 60, limit: Some(2), ..Scenario::default() }.start();
    fleet.until(MINUTE).await;
    assert_eq!(fleet.lockers[0].drain(MINUTE).await.unfinished(), 0);
    fleet.until(MINUTE + ms(100)).await;
    assert!(fleet.first_tick.elapsed() < MINUTE + ms(200));
    assert!(fleet.tasks.iter().all(Running::has_ended));
}

#[tokio::test(start_paused = true)]
async fn ten_runs_that_fail_together_do_not_delay_the_other_tenants() {
    let fleet = Scenario { database_outage: secs(0)..ms(100), ..Scenario::default() }.start();
    // All 100 runs need 20 s. Those that failed are retried later.
    fleet.until(secs(30)).await;
    assert!((10..20).contains(&fleet.never_succeeded()), "{}", fleet.never_succeeded());
}

#[tokio::test(start_paused = true)]
async fn tenants_that_recover_within_the_window_succeed_although_others_always_fail() {
    for (failing, limit, minutes) in
        size([(9, 3, 30), (15, 3, 40), (24, 1, 53)], [(30, 10, 30), (50, 10, 40), (90, 3, 53)])
    {
        let (healthy, recovers_after) = (size(30, 100) - failing, MINUTE * minutes);
        let scenario = Scenario {
            healthy,
            failing,
            recovering: 1,
            recovers_after,
            limit: Some(limit),
            ..Scenario::default()
        };
        scenario.start().check_none_lost_in(0..size(4, 10)).await;
    }
}
