//! The events of leaders and of callers that wait for a cache.

use std::time::Duration;

use super::labels::AcquisitionOutcome;
use super::lock_metrics::{LockMetrics, RaisedGauge};
use super::throttle::contain_panic;
use crate::clock::Moment;
use crate::key::LockKey;

impl LockMetrics {
    pub(crate) fn leading(&self, key: &LockKey) {
        self.job_log().log(|suppressed| {
            tracing::info!(lock = self.name(), key = self.log().key(key), suppressed, "leader started");
        });
    }

    /// The caller can overlook this, because `run_as_leader` usually runs in a task of its own.
    pub(crate) fn resigned(&self, key: &LockKey) {
        contain_panic(|| {
            tracing::warn!(
                lock = self.name(),
                key = self.log().key(key),
                "leader's work returned: this instance does not stand by until it calls run_as_leader again"
            );
        });
    }

    pub(crate) fn leader_continues(&self, key: &LockKey) {
        contain_panic(|| {
            tracing::warn!(
                lock = self.name(),
                key = self.log().key(key),
                "leader still works after shutdown: let it return after Leadership::shutting_down"
            );
        });
    }

    pub(crate) fn draining(&self, locks: usize, limit: Duration) {
        contain_panic(|| tracing::info!(locks, ?limit, "locker drains: new work is refused"));
    }

    pub(crate) fn still_used_after_drain(&self, key: &LockKey) {
        self.warn_of_job(
            key,
            "lock not released by drain, because its work still runs: run it with HeldLock::run",
        );
    }

    pub(crate) fn no_fill_within(&self, key: &LockKey, max_wait: Duration) {
        self.job_log().log(|suppressed| {
            tracing::warn!(
                lock = self.name(),
                key = self.log().key(key),
                ?max_wait,
                suppressed,
                "value not filled within max_wait"
            );
        });
    }

    /// Only the filler gets the error, and it may be gone.
    pub(crate) fn fill_failed(&self, key: &LockKey) {
        self.warn_of_job(key, "fill failed: the next caller fills the cache");
    }

    pub(crate) fn fill_dropped(&self, key: &LockKey) {
        self.warn_of_job(key, "fill dropped with its caller: use single_flight_to_end");
    }

    pub(crate) fn fill_is_slow(&self, key: &LockKey) {
        self.warn_of_job(key, "fill runs for longer than max_wait");
    }

    /// A caller of `single_flight` counts as waiting until the result is dropped.
    pub(crate) fn waiting_for_fill(&self) -> RaisedGauge {
        RaisedGauge::new(&self.series(self.clock().now()).waiting)
    }

    /// Counts a caller of `single_flight` that has not asked the store itself.
    pub(crate) fn waited_for_fill(&self, outcome: AcquisitionOutcome, since: Moment) {
        let now = self.clock().now();
        contain_panic(|| self.acquisition_ended(outcome, now, now.since(since)));
    }

    pub(crate) fn fill_not_found(&self, key: &LockKey) {
        self.warn_of_job(key, "value missing after its fill: let fill store it where look_up reads");
    }

    fn warn_of_job(&self, key: &LockKey, event: &'static str) {
        self.job_log().log(|suppressed| {
            tracing::warn!(lock = self.name(), key = self.log().key(key), suppressed, "{event}");
        });
    }
}
