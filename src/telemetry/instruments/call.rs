//! The metrics of one request or public call, as its caller experiences it.

use crate::clock::Moment;
use crate::error::AcquireError;
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::{AcquisitionOutcome, LockMetrics};

/// Counts and times a call once, however many keys and attempts it has. A call that is dropped
/// without an outcome counts as cancelled.
pub(crate) struct CallMetrics<'a> {
    /// `None` once the call is counted.
    metrics: Option<&'a LockMetrics>,
    started: Moment,
}

impl<'a> CallMetrics<'a> {
    pub(crate) fn new(metrics: &'a LockMetrics, started: Moment) -> Self {
        Self { metrics: Some(metrics), started }
    }

    /// Only the first outcome counts.
    pub(crate) fn end(&mut self, outcome: AcquisitionOutcome) {
        if let Some(metrics) = self.metrics.take() {
            contain_panic(|| metrics.call_ended(outcome, self.started));
        }
    }

    pub(crate) fn end_with<T>(&mut self, result: Result<&T, &AcquireError>) {
        self.end(match result {
            Ok(_) => AcquisitionOutcome::Acquired,
            Err(error) => AcquisitionOutcome::of(error),
        });
    }
}

impl Drop for CallMetrics<'_> {
    fn drop(&mut self) {
        self.end(AcquisitionOutcome::Cancelled);
    }
}
