//! The metrics and log lines of jobs. These series exist only for lock names that run a job.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::job_gauges::{ExpectedRun, JobGauges};
use super::lock_names::LockNames;
use crate::clock::WallTime;
use crate::key::LockKey;
use crate::telemetry::labels::RunOutcome;
use crate::telemetry::log::throttle::{Throttle, contain_panic};
use crate::telemetry::names::*;
use crate::telemetry::recorder::series_key::counter;
use crate::telemetry::{Details, Event, LockMetrics};

/// A guard that counts a job run exactly once. If the guard is dropped without a call to
/// [`ended`](Self::ended), the outcome is `Panicked` if the thread is unwinding, and `Stopped`
/// otherwise.
pub(crate) struct CountedRun {
    lock: &'static str,
    is_counted: bool,
}

impl CountedRun {
    pub(crate) fn new(metrics: &LockMetrics) -> Self {
        Self { lock: metrics.name(), is_counted: false }
    }

    pub(crate) fn ended(&mut self, outcome: RunOutcome) {
        if !self.is_counted {
            self.is_counted = true;
            contain_panic(|| {
                counter(JOB_RUNS, &[("lock", self.lock), ("outcome", outcome.as_str())]).increment(1)
            });
        }
    }
}

impl Drop for CountedRun {
    fn drop(&mut self) {
        self.ended(if std::thread::panicking() { RunOutcome::Panicked } else { RunOutcome::Stopped });
    }
}

/// Records metrics and logs for one scheduled job. Cheap to clone. When the last clone is dropped,
/// the job no longer contributes to the gauges for its lock name.
#[derive(Clone)]
pub(crate) struct JobMetrics {
    metrics: LockMetrics,
    /// The key of the job, with its prefix.
    key: LockKey,
    gauges: Arc<Mutex<JobGauges>>,
    /// Per-event rate limiters for [`write_lost_tick`](Self::write_lost_tick). Created on demand,
    /// because most jobs never miss a tick.
    throttles: Arc<Mutex<Vec<(Event, Throttle)>>>,
}

impl JobMetrics {
    /// `shutdown` is cancelled when the process is about to end.
    pub(crate) fn new(
        metrics: &LockMetrics,
        names: &LockNames,
        key: LockKey,
        shutdown: CancellationToken,
    ) -> Self {
        names.has_schedule(metrics.name());
        let gauges = Arc::new(Mutex::new(JobGauges::new(metrics.name(), shutdown)));
        Self { metrics: metrics.clone(), key, gauges, throttles: Arc::default() }
    }

    /// Sets the job's deadline gauge from `run`, the current or next run. If an earlier run has yet
    /// to succeed, its deadline stays in the gauge, so that the job still shows as overdue.
    pub(crate) fn awaits(&self, run: ExpectedRun) {
        self.change(|gauges| gauges.awaits(run));
    }

    /// Records that the schedule failed to return the next run time. The job is overdue from `now`
    /// until the schedule recovers.
    pub(crate) fn has_no_tick(&self, now: WallTime) {
        self.change(|gauges| {
            gauges.owes(ExpectedRun { due: now, window: Duration::ZERO, period: Duration::ZERO })
        });
    }

    /// Updates the job's gauges. `success` is the due time of the last successful run on any
    /// instance. `owed` is the oldest run that has yet to succeed.
    pub(crate) fn progress(&self, success: Option<WallTime>, owed: Option<ExpectedRun>) {
        self.change(|gauges| {
            if let Some(due) = success {
                gauges.succeeded(due);
            }
            if let Some(run) = owed {
                gauges.owes(run);
            }
        });
    }

    /// Discards the last success if it is dated after `latest`. Such a timestamp comes from a clock
    /// that was far ahead. If it were kept, new successes would look older and be ignored.
    pub(crate) fn forget_success_after(&self, latest: WallTime) {
        self.gauges.lock().forget_success_after(latest);
    }

    /// Counts and logs `ticks` missed ticks, of which `first` is the oldest.
    pub(crate) fn missed(&self, first: WallTime, ticks: usize, reason: &str) {
        let labels = [("lock", self.metrics.name())];
        contain_panic(|| counter(JOB_MISSED_TICKS, &labels).increment(ticks as u64));
        let reason = format_args!("{ticks} missed: {reason}");
        self.write_lost_tick(
            Event::TicksMissed,
            Details { reason: Some(&reason), ..Details::of_tick(first) },
        );
    }

    pub(crate) fn log(&self, event: Event, reason: &dyn Display) {
        self.write(event, Details { reason: Some(reason), ..Details::default() });
    }

    /// Logs an event, adding the job's key so that jobs with the same name can be told apart.
    pub(crate) fn write(&self, event: Event, details: Details<'_>) {
        self.metrics.log().write(event, Details { key: Some(&self.key), ..details });
    }

    /// Logs an event that makes the job miss a scheduled run. These lines are rate-limited per job
    /// instead of per lock name, so one job's lines cannot suppress another's. Operators rely on
    /// them to find out which jobs to rerun manually.
    pub(crate) fn write_lost_tick(&self, event: Event, details: Details<'_>) {
        let (log, mut throttles) = (self.metrics.log(), self.throttles.lock());
        let index = throttles.iter().position(|(known, _)| *known == event).unwrap_or(throttles.len());
        if index == throttles.len() {
            throttles.push((event, log.throttle(event).with_same_rate()));
        }
        log.write_with(&throttles[index].1, event, Details { key: Some(&self.key), ..details });
    }

    fn change(&self, change: impl FnOnce(&mut JobGauges)) {
        let mut gauges = self.gauges.lock();
        change(&mut gauges);
        gauges.publish();
    }

    /// Sets the gauges in the current recorder.
    pub(crate) fn publish(&self) {
        self.change(|_| {});
    }
}
