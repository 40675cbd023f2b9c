//! The order in which jobs with the same tick wake up and start.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use crate::clock::unix_millis;
use crate::jobs::schedule::Tick;
use crate::jobs::shared::Priority;
use crate::key::LockKey;

/// Returns a pseudorandom sort key for jobs that are due at the same time.
///
/// The order is the same on all instances, so they reach each job at about the same time. One runs
/// the job, and the others soon see that it succeeded. From then on, they will not repeat the run
/// even if Redis loses its data.
pub(super) fn order_of(key: &LockKey, tick: &Tick) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((key.as_bytes(), unix_millis(tick.due)))
}

/// The rank behind all first tries of `tick`, and ahead of every job that has run at `tick` or later.
pub(super) fn just_before(tick: &Tick) -> u64 {
    unix_millis(tick.due).saturating_sub(1)
}

/// The priority of a job's polls and retries for `tick`. They must not rank behind later ticks. On
/// a store that is too slow for all jobs, a late job would otherwise never send a command again.
pub(super) fn polling_priority(tick: &Tick) -> Priority {
    Priority::Due {
        last_tried: just_before(tick),
        has_failed: true,
        last_served: u64::MAX,
        tiebreak: u64::MAX,
    }
}

/// Returns how long after its tick this job should wake up, given `jobs` jobs in total.
///
/// Spreading out the wakeups protects requests: if 30,000 tasks woke together, requests would wait
/// behind them in tokio's run queue for most of a second. The last job still starts just as soon,
/// because the store is the bottleneck.
pub(super) fn stagger(key: &LockKey, tick: &Tick, jobs: usize) -> Duration {
    const WAKE_TOGETHER: usize = 1000;
    const PER_JOB: Duration = Duration::from_micros(100);
    let spread = PER_JOB.mul_f64(jobs.saturating_sub(WAKE_TOGETHER) as f64).min(tick.window / 10);
    spread.mul_f64(order_of(key, tick) as f64 / u64::MAX as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::from_unix_millis;

    #[test]
    fn job_starts_are_staggered_only_above_1000_jobs_and_by_at_most_a_tenth_of_the_window() {
        let latest = |jobs, window| {
            let window = Duration::from_secs(window);
            let tick = Tick { due: from_unix_millis(0), window, retry_window: window, period: None };
            let keys =
                (0..1000).map(|tenant| LockKey::without_escaping(format!("t{tenant}")).expect("valid"));
            keys.map(|key| stagger(&key, &tick, jobs).as_millis()).max().expect("some keys")
        };
        assert_eq!(latest(1000, 3600), 0);
        assert!((2800..=2900).contains(&latest(30_000, 3600)));
        assert!((900..=1000).contains(&latest(30_000, 10)));
    }
}
