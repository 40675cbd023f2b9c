//! Random sizes and faults.
//!
//! `PROGRESS_SEED` is the first seed (default 0), and `PROGRESS_SEEDS` is the number of seeds. A
//! seed determines the scenario, but not the jitter of the lockers.

use fastrand::Rng;
use test_support::environment::number_from;

use super::*;

/// A run holds its `max_concurrent` permit for this many round trips, in addition to its work. So can
/// every other instance, until it has seen that the job is taken.
const ROUND_TRIPS: u32 = 7;
/// A tenant starves if it has no success in `SCARCE_TICKS`, while another one has `REPEATEDLY`.
const SCARCE_TICKS: u32 = 5;
const REPEATEDLY: usize = 4;

#[test]
fn healthy_jobs_miss_no_run_with_spare_capacity_and_none_starves_under_overload() {
    let first = number_from("PROGRESS_SEED").unwrap_or(0);
    let count = number_from("PROGRESS_SEEDS").unwrap_or(24 * u64::from(load_factor()));
    let (mut failures, mut with_room) = (Vec::new(), 0);
    for seed in first..first + count {
        let scenario = scenario(&mut Rng::with_seed(seed));
        with_room += u64::from(has_room(&scenario));
        fastrand::seed(seed);
        // A new runtime ends the background tasks of the previous seed.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        if let Err(failure) = runtime.unwrap().block_on(check(&scenario)) {
            failures.push(format!(
                "seed {seed}: {failure}; the window needs {:.1?} in {scenario:?}",
                window_needed(&scenario)
            ));
        }
    }
    assert!(failures.is_empty(), "{} of {count} seeds failed:\n{}", failures.len(), failures.join("\n"));
    eprintln!("{with_room} of {count} seeds had enough room");
    assert!(count < 24 || 2 * with_room >= count, "only {with_room} of {count} seeds had enough room");
}

#[test]
fn example_in_the_guide_needs_the_stated_window() {
    let example = Scenario {
        healthy_instances: 2,
        broken_instance: Some(secs(0)),
        healthy: 900,
        ..Scenario::default()
    };
    assert_eq!(window_needed(&example).as_secs_f64().ceil(), 191.0);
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
        frequent: random.choice([0, 0, 0, 0, 1, 3]).unwrap(),
        work,
        limit: random.choice([None, Some(1), Some(3), Some(10), Some(10), Some(50)]).unwrap(),
        round_trip: ms(random.choice([0, 1, 1, 5, 20, 70]).unwrap()),
        ..Scenario::default()
    };
    // Waiting jobs poll, so the test's CPU time grows with the tenants times the simulated time.
    while window_needed(&scenario) * scenario.tenants() as u32 > secs(1500) && scenario.healthy > 2 {
        let Scenario { healthy, busy, failing, hanging, .. } = &mut scenario;
        for count in [healthy, busy, failing, hanging] {
            *count = count.div_ceil(2);
        }
    }
    // One key stays free, so that a tenant can run in any window.
    scenario.busy = scenario.busy.min(scenario.healthy - 1);
    // The window follows from the load, so that many seeds have barely enough room.
    let room = random.choice([0.1, 0.25, 0.5, 1.0, 1.0, 1.0, 1.0, 2.0]).unwrap();
    let window = window_needed(&scenario).mul_f64(room).as_secs() + 1;
    let period_from = |least| secs((least..).find(|period| DAY.as_secs().is_multiple_of(*period)).unwrap());
    scenario.short_period = period_from(window);
    scenario.window = secs(window) * if scenario.frequent > 0 { 4 } else { 1 };
    if room >= 1.0 && random.u8(..4) == 0 {
        scenario.recovering = random.usize(1..=scenario.healthy);
        scenario.recovers_after = scenario.window.mul_f64(random.f64());
        scenario.window = (scenario.window + scenario.recovers_after) * 10 / 9 + ms(1);
    }
    scenario.period = period_from((scenario.window.as_secs() + 1) * random.u64(1..=2));
    scenario
}

/// The formula in the documentation of `Schedule::max_concurrent`. Change both together.
fn window_needed(scenario: &Scenario) -> Duration {
    let Scenario { healthy, busy, failing, hanging, frequent, work, .. } = *scenario;
    let wait_for_key = 2 * scenario.hold;
    let kinds = [
        (busy, work + 2 * wait_for_key),
        (healthy - busy + frequent, work),
        (failing, scenario.fails_after),
        (hanging, scenario.max_hold.unwrap_or_default()),
    ];
    let instances = scenario.healthy_instances as u32 + u32::from(scenario.broken_instance.is_some());
    let commands = scenario.round_trip * ROUND_TRIPS * instances;
    let tries = kinds.into_iter().flat_map(|(jobs, time)| std::iter::repeat_n(time + commands, jobs));
    let slots = scenario.limit.map_or(u32::MAX, |limit| limit * scenario.healthy_instances as u32);
    2 * tries.clone().sum::<Duration>() / slots + 4 * tries.max().unwrap() + secs(1)
}

/// The documentation applies the formula to the shortest window, and counts from a tenant's recovery.
fn has_room(scenario: &Scenario) -> bool {
    let retry_pause = if scenario.recovering > 0 { scenario.window / 10 } else { secs(0) };
    scenario.short_period.min(scenario.window - scenario.recovers_after - retry_pause)
        >= window_needed(scenario)
}

async fn check(scenario: &Scenario) -> Result<(), String> {
    let fleet = scenario.clone().start();
    let progress =
        if has_room(scenario) { check_all_succeed(&fleet).await } else { check_none_starves(&fleet).await };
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
    let ticks = fleet.first_tick.elapsed().div_duration_f64(fleet.scenario.short_period) as u32;
    match fleet.frequent_runs_lost_in(ticks).await {
        0 => Ok(()),
        lost => Err(format!("the frequent jobs lost {lost} runs")),
    }
}

async fn check_none_starves(fleet: &Fleet) -> Result<(), String> {
    let Scenario { busy, hold, window, healthy, .. } = *fleet.scenario;
    // A job can queue twice behind both workers. No order helps if that takes the whole window.
    let mut starved: Vec<_> = (if 4 * hold < window { 0 } else { busy }..healthy).collect();
    for tick in 0..SCARCE_TICKS {
        let lost = fleet.lost_in(tick).await;
        starved.retain(|tenant| lost.contains(tenant));
        if starved.is_empty() && lost.len() < healthy {
            return Ok(());
        }
    }
    match fleet.successes().into_iter().max().unwrap() {
        0 => Err("no tenant has succeeded".to_owned()),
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
