//! The metrics and log lines of jobs. These series exist only for lock names that run a job.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::labels::RunOutcome;
use super::lock_names::LockNames;
use super::names::*;
use super::series_key::{counter, gauge};
use super::throttle::contain_panic;
use super::{Event, LockMetrics};
use crate::clock::{WallTime, since_1970};

/// Counts one run of a job, exactly once. If this is dropped before [`ended`](Self::ended) was
/// called, the run counts as stopped, or as panicked during a panic.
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

/// What one process knows about a job with a schedule. Cheap to clone.
#[derive(Clone)]
pub(crate) struct JobMetrics {
    metrics: LockMetrics,
    gauges: Arc<Mutex<Gauges>>,
}

/// The values of a job's gauges, in seconds. Points in time count from 1970.
#[derive(Clone, Copy, Default)]
struct Gauges {
    last_success: f64,
    /// The time by which the next run has to start. It advances only after a success, so that an
    /// alert fires if the job fails, hangs or cannot start. `None` until the next tick is known.
    deadline: Option<f64>,
    period: f64,
}

impl JobMetrics {
    pub(crate) fn new(metrics: &LockMetrics, names: &LockNames) -> Self {
        names.has_schedule(metrics.name());
        Self { metrics: metrics.clone(), gauges: Arc::default() }
    }

    pub(crate) fn run_started(&self) -> CountedRun {
        CountedRun::new(&self.metrics)
    }

    /// Records that the job waits for the tick at `due`, whose run may start within `window`. If an
    /// earlier tick has not succeeded, its deadline stays, so that the job remains overdue.
    pub(crate) fn awaits(&self, due: WallTime, window: Duration, period: Option<Duration>) {
        self.change(|gauges| {
            // A period of zero is that of a schedule that had no tick, and has recovered now.
            if gauges.deadline.is_none() || gauges.period == 0.0 {
                gauges.deadline = Some(since_1970(due).as_secs_f64() + window.as_secs_f64());
                gauges.period = period.unwrap_or(window).as_secs_f64();
            }
        });
    }

    /// Records that the schedule has failed to return a tick. Unless the job has a deadline
    /// already, it is overdue from `now` until the schedule recovers.
    pub(crate) fn has_no_tick(&self, now: WallTime) {
        self.change(|gauges| {
            if gauges.deadline.is_none() {
                gauges.deadline = Some(since_1970(now).as_secs_f64());
                gauges.period = 0.0;
            }
        });
    }

    /// This process has seen that the tick at `due` has run, here or on another instance.
    pub(crate) fn succeeded(&self, due: WallTime) {
        self.change(|gauges| {
            gauges.last_success = since_1970(due).as_secs_f64();
            gauges.deadline = None;
        });
    }

    /// No further run is expected, so the job can never be overdue.
    pub(crate) fn schedule_ended(&self) {
        self.change(|gauges| gauges.deadline = Some(f64::INFINITY));
        self.metrics.log().write(Event::ScheduleEnded, Default::default());
    }

    pub(crate) fn missed(&self, ticks: usize, reason: &str) {
        let labels = [("lock", self.metrics.name())];
        contain_panic(|| counter(JOB_MISSED_TICKS, &labels).increment(ticks as u64));
        self.log(Event::TicksMissed, &format_args!("{ticks} missed: {reason}"));
    }

    pub(crate) fn log(&self, event: Event, reason: &dyn Display) {
        self.metrics.log().refused(event, reason);
    }

    fn change(&self, change: impl FnOnce(&mut Gauges)) {
        change(&mut self.gauges.lock());
        self.publish();
    }

    /// Sets the gauges in the current recorder.
    pub(crate) fn publish(&self) {
        let Gauges { last_success, deadline, period } = *self.gauges.lock();
        let labels = [("lock", self.metrics.name())];
        contain_panic(|| {
            gauge(JOB_LAST_SUCCESS, &labels).set(last_success);
            if let Some(deadline) = deadline {
                gauge(JOB_DEADLINE, &labels).set(deadline);
                gauge(JOB_PERIOD, &labels).set(period);
            }
        });
    }
}
