//! Random sizes and faults.
//!
//! `PROGRESS_SEED` is the first seed (default 0), and `PROGRESS_SEEDS` is the number of seeds. A
//! seed determines the scenario, but not the jitter of the lockers.
//!
//! Beyond the default seeds, about 3 % fail. They have busy keys or a broken instance, and a window
//! without the extra room that "A job for each tenant" in the guide asks for.

use fastrand::Rng;
use test_support::environment::number_from;

use super::*;

/// A run holds its `max_concurrent` permit for this many round trips, in addition to its work.
const ROUND_TRIPS: u32 = 7;
/// A tenant starves if it has no success in `SCARCE_TICKS`, while another one has `REPEATEDLY`.
const SCARCE_TICKS: u32 = 5;
const REPEATEDLY: usize = 4;

#[test]
fn healthy_jobs_miss_no_run_with_spare_capacity_and_none_starves_under_overload() {
    let first = number_from("PROGRESS_SEED").unwrap_or(0);
    let count = number_from("PROGRESS_SEEDS").unwrap_or(24 * u64::from(load_factor()));
    let mut failures = Vec::new();
    for seed in first..first + count {
        let scenario = scenario(&mut Rng::with_seed(seed));
        // A new runtime ends the background tasks of the previous seed.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        if let Err(failure) = runtime.unwrap().block_on(check(&scenario)) {
            failures.push(format!(
                "seed {seed}: {failure}; a tick needs {:.1?} in {scenario:?}",
                time_needed(&scenario)
            ));
        }
    }
    assert!(failures.is_empty(), "{} of {count} seeds failed:\n{}", failures.len(), failures.join("\n"));
}

fn scenario(random: &mut Rng) -> Scenario {
    let most = random.choice([10, 10, 10, 20, 20, 20, 20, 40, 40, 40, 80, 240]).unwrap();
    let healthy = random.usize(most / 2..=most);
    let [busy, failing, hanging] = [(); 3].map(|()| match random.u8(..8) {
        0 => random.usize(1..=3),
        1 => random.usize(1..=healthy.min(60)),
        _ => 0,
    });
    let work = ms(random.choice([10, 100, 500, 2000, 6000]).unwrap());
    let mut scenario = Scenario {
        healthy_instances: random.usize(1..=3),
        broken_instance: random.choice([None, None, None, Some(secs(0)), Some(work / 10)]).unwrap(),
        healthy,
        busy,
        hold: ms(random.choice([500, 2000, 8000]).unwrap()),
        failing,
        fails_after: random.choice([secs(0), work]).unwrap(),
        hanging,
        max_hold: (hanging > 0).then_some(work * random.u32(2..=5) + secs(1)),
        work,
        limit: random.choice([None, Some(1), Some(3), Some(10), Some(10), Some(50)]).unwrap(),
        round_trip: ms(random.choice([0, 1, 1, 5, 20, 70]).unwrap()),
        ..Scenario::default()
    };
    // Waiting jobs poll, so the test's CPU time grows with the tenants times the simulated time.
    while time_needed(&scenario) * scenario.tenants() as u32 > secs(600) {
        let Scenario { healthy, busy, failing, hanging, .. } = &mut scenario;
        for count in [healthy, busy, failing, hanging] {
            *count = count.div_ceil(2);
        }
    }
    // The window follows from the load, so that many seeds have barely twice the capacity.
    let capacity = random.choice([0.4, 0.8, 1.3, 2.0, 2.0, 2.0, 3.0, 5.0]).unwrap();
    let window = (time_needed(&scenario).as_secs_f64() * capacity).ceil() as u64;
    let period = (window * random.u64(1..=2)..).find(|period| DAY.as_secs().is_multiple_of(*period));
    (scenario.window, scenario.period) = (secs(window), secs(period.unwrap()));
    scenario
}

/// How long the healthy instances need to try each tenant once. Only limits that the user has set
/// count, and retries do not.
fn time_needed(scenario: &Scenario) -> Duration {
    let commands = scenario.round_trip * ROUND_TRIPS;
    let hang = scenario.max_hold.unwrap_or_default();
    let total = scenario.work * scenario.healthy as u32
        + scenario.fails_after * scenario.failing as u32
        + hang * scenario.hanging as u32
        + commands * scenario.tenants() as u32;
    let concurrent = scenario.limit.map_or(u32::MAX, |limit| limit * scenario.healthy_instances as u32);
    let behind_workers = if scenario.busy > 0 { 2 * scenario.hold } else { secs(0) };
    (total / concurrent).max(scenario.work.max(hang) + commands) + behind_workers
}

async fn check(scenario: &Scenario) -> Result<(), String> {
    let fleet = scenario.clone().start();
    let progress = if scenario.window >= 2 * time_needed(scenario) {
        check_all_succeed(&fleet).await
    } else {
        check_none_starves(&fleet).await
    };
    match fleet.overlaps_and_repeats() {
        (0, 0) => progress,
        (overlaps, repeats) => Err(format!("{overlaps} runs overlapped, and {repeats} repeated")),
    }
}

async fn check_all_succeed(fleet: &Fleet) -> Result<(), String> {
    for tick in 0..2 {
        let lost = fleet.lost_in(tick).await;
        if !lost.is_empty() {
            return Err(format!("{} lost tick {tick}", describe(fleet, &lost)));
        }
    }
    Ok(())
}

async fn check_none_starves(fleet: &Fleet) -> Result<(), String> {
    let Scenario { busy, hold, window, healthy, .. } = *fleet.scenario;
    // No order of the jobs helps a tenant whose workers hold its key for the whole window.
    let mut starved: Vec<_> = (if 2 * hold < window { 0 } else { busy }..healthy).collect();
    for tick in 0..SCARCE_TICKS {
        let lost = fleet.lost_in(tick).await;
        starved.retain(|tenant| lost.contains(tenant));
        if starved.is_empty() {
            return Ok(());
        }
    }
    match fleet.successes().into_iter().max().unwrap() {
        most @ REPEATEDLY.. => {
            Err(format!("{} starved while another succeeded {most} times", describe(fleet, &starved)))
        }
        _ => Ok(()),
    }
}

fn describe(fleet: &Fleet, tenants: &[usize]) -> String {
    let busy = tenants.iter().filter(|tenant| **tenant < fleet.scenario.busy).count();
    format!("{} tenants ({busy} with busy keys)", tenants.len())
}
