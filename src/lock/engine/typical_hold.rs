//! Tracks the average hold time per lock name, which is used to estimate `Retry-After`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A moving average over all keys, in nanoseconds; 0 before the first hold has ended.
#[derive(Debug, Default)]
pub(crate) struct TypicalHold(AtomicU64);

impl TypicalHold {
    /// Adds the duration of a hold to the average. If two holds end at the same time, one of them
    /// may be left out, which does not matter for an estimate.
    pub(crate) fn add(&self, held_for: Duration) {
        let nanos = u64::try_from(held_for.as_nanos()).unwrap_or(u64::MAX);
        let average = match self.0.load(Ordering::Relaxed) {
            0 => nanos,
            // Weight each new sample by 1/8, so that the average adapts within a few samples but is
            // not dominated by a single outlier.
            average => average - average / 8 + nanos / 8,
        };
        self.0.store(average.max(1), Ordering::Relaxed);
    }

    /// The average time for which these locks are held. `None` before the first hold has ended.
    pub(crate) fn get(&self) -> Option<Duration> {
        let nanos = self.0.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }
}
