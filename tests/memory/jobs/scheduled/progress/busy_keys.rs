//! Workers hold the keys of jobs.

use super::*;

#[tokio::test(start_paused = true)]
async fn jobs_with_constantly_contended_keys_all_run_within_four_times_the_lock_hold_time() {
    for (busy, hold) in [(60, secs(20)), (size(100, 1000), secs(6)), (20, 2 * MINUTE)] {
        let scenario =
            Scenario { healthy: busy, busy, hold, limit: None, window: 4 * hold, ..Scenario::default() };
        scenario.start().check_none_lost_in(0..1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_with_constantly_contended_keys_all_run_under_a_concurrency_limit() {
    for (busy, limit) in [(60, Some(10)), (12, Some(1))] {
        let scenario = Scenario { healthy: busy, busy, limit, window: 10 * MINUTE, ..Scenario::default() };
        scenario.start().check_none_lost_in(0..1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_a_contended_key_is_not_starved_on_an_instance_at_its_concurrency_limit() {
    let (period, window) = (4 * MINUTE, 4 * MINUTE);
    let fleet = Scenario {
        healthy: 40,
        busy: 2,
        work: secs(9),
        limit: Some(1),
        period,
        window,
        ..Scenario::default()
    }
    .start();
    fleet.until(4 * period).await;
    assert_eq!(fleet.never_succeeded(), 0);
}

#[tokio::test(start_paused = true)]
async fn jobs_with_contended_keys_do_not_delay_jobs_with_free_keys() {
    let fleet =
        Scenario { healthy: 70, busy: 20, hold: secs(6), limit: Some(2), ..Scenario::default() }.start();
    // All 70 runs need 70 s.
    fleet.until(secs(75)).await;
    assert_eq!(fleet.successes()[20..], [1; 50]);
}

#[tokio::test(start_paused = true)]
async fn hundred_jobs_blocked_on_held_keys_send_few_commands_and_do_not_delay_another_job() {
    let mut fleet = Scenario { healthy: 101, hold: ms(200), limit: None, ..Scenario::default() }.start();
    let rival = locker_builder(fleet.store.clone(), LockSettings::builder()).build().unwrap();
    let mut guards = Vec::new();
    for tenant in 0..100 {
        guards.push(rival.acquire_unsupervised(&key_of(tenant)).await.unwrap());
    }
    fleet.start_worker(100);
    fleet.start_worker(100);
    fleet.until(secs(10)).await;
    assert_eq!(fleet.successes()[100], 1);
    assert!(fleet.lockers[0].inspect().waiting().len() <= 16 + 1);
    assert!(fleet.store.commands() < 10_000, "{}", fleet.store.commands());
    drop(guards);
    fleet.check_none_lost_in(0..1).await;
}
