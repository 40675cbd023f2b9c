//! A moving average of durations. Each lock name has one of its hold times, to estimate `Retry-After`.
//! Each layer has another for its handlers, see `http/options/handler_time.rs`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The average in nanoseconds. Zero means that there are no samples yet.
#[derive(Debug, Default)]
pub(crate) struct MovingAverage(AtomicU64);

impl MovingAverage {
    /// Adds a sample to the average. Concurrent calls may lose a sample, which is
    /// acceptable for an estimate.
    pub(crate) fn add(&self, sample: Duration) {
        let nanos = u64::try_from(sample.as_nanos()).unwrap_or(u64::MAX);
        let average = match self.0.load(Ordering::Relaxed) {
            0 => nanos,
            // Weight each new sample by 1/8, so that the average adapts within a few samples but is
            // not dominated by a single outlier.
            average => average - average / 8 + nanos / 8,
        };
        self.0.store(average.max(1), Ordering::Relaxed);
    }

    /// Returns the average, or `None` if there are no samples yet.
    pub(crate) fn get(&self) -> Option<Duration> {
        let nanos = self.0.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }
}
