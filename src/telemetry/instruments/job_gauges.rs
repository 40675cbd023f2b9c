//! The gauges of scheduled jobs: the last success, the deadline and the period.
//!
//! Within a process, jobs with the same name share these gauges. **The gauges show the job with the
//! earliest deadline,** so a single overdue job among thousands still triggers the alert.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::clock::{WallTime, since_1970, unix_millis};
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::{JOB_DEADLINE, JOB_LAST_SUCCESS, JOB_PERIOD};
use crate::telemetry::recorder::series_key::gauge;
use crate::telemetry::recorder::versions::current_recorder;

/// The gauge values of every job in this process, sorted so that each series' earliest deadline
/// comes first. The `u32` is the number of jobs that have identical values.
static REPORTS: Mutex<BTreeMap<(Series, Values), u32>> = Mutex::new(BTreeMap::new());

/// The id of a recorder, and the name of the job.
type Series = (usize, &'static str);

/// The gauge values of one job. Timestamps count from the Unix epoch. The derived `Ord` sorts by
/// deadline first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Values {
    /// `Duration::MAX` if no more runs are expected.
    deadline: Duration,
    last_success: Duration,
    period: Duration,
}

/// A scheduled run that is still outstanding, and has to start within `window`.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedRun {
    pub(crate) due: WallTime,
    pub(crate) window: Duration,
    /// Zero if the schedule failed to return the next run time.
    pub(crate) period: Duration,
}

pub(crate) struct JobGauges {
    name: &'static str,
    last_success: Option<WallTime>,
    /// The oldest scheduled run that has not succeeded, which determines the deadline. The deadline
    /// moves forward only on success, so an alert fires if the job fails, hangs, crashes or cannot
    /// start.
    owed: Option<ExpectedRun>,
    /// The job's current run or, between runs, its next one.
    awaited: Option<ExpectedRun>,
    reported: Option<(Series, Values)>,
    /// Cancelled when the process is about to end.
    shutdown: CancellationToken,
}

impl JobGauges {
    pub(crate) fn new(name: &'static str, shutdown: CancellationToken) -> Self {
        Self { name, last_success: None, owed: None, awaited: None, reported: None, shutdown }
    }

    pub(crate) fn awaits(&mut self, run: ExpectedRun) {
        self.awaited = Some(run);
        // When the user's schedule function fails, a dummy run with a zero period is stored to make
        // the job show as overdue. The function has now returned a real run, so remove the dummy.
        self.owed.take_if(|owed| owed.period.is_zero());
        self.owes(run);
    }

    /// Makes `run` determine the job's deadline, unless `run` has already succeeded or an earlier
    /// run is still outstanding.
    pub(crate) fn owes(&mut self, run: ExpectedRun) {
        if !self.has_succeeded(run.due) && self.owed.is_none_or(|owed| run.due < owed.due) {
            self.owed = Some(run);
        }
    }

    pub(crate) fn succeeded(&mut self, due: WallTime) {
        if self.has_succeeded(due) {
            return;
        }
        self.last_success = Some(due);
        for run in [self.owed.take(), self.awaited].into_iter().flatten() {
            self.owes(run);
        }
    }

    pub(crate) fn forget_success_after(&mut self, latest: WallTime) {
        self.last_success.take_if(|success| *success > latest);
    }

    /// Whether the run at `due`, or a later one, succeeded. Compares whole milliseconds, because
    /// the store keeps times at that precision.
    fn has_succeeded(&self, due: WallTime) -> bool {
        self.last_success.is_some_and(|success| unix_millis(due) <= unix_millis(success))
    }

    /// Reports the values of this job, and sets the gauges in the current recorder.
    pub(crate) fn publish(&mut self) {
        let values = Values {
            deadline: self.owed.map_or(Duration::MAX, |run| since_1970(run.due).saturating_add(run.window)),
            last_success: self.last_success.map(since_1970).unwrap_or_default(),
            period: self.owed.or(self.awaited).map(|run| run.period).unwrap_or_default(),
        };
        contain_panic(|| self.report(Some(values)));
    }

    fn report(&mut self, values: Option<Values>) {
        let series = (current_recorder(), self.name);
        let new = values.map(|values| (series, values));
        // Hold the mutex until the gauges are set, so that this call cannot overwrite another job's
        // newer values with stale ones.
        let mut reports = REPORTS.lock();
        if let Some(old) = std::mem::replace(&mut self.reported, new)
            && let Entry::Occupied(mut count) = reports.entry(old)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        match new {
            Some(new) => *reports.entry(new).or_default() += 1,
            // The job is being dropped because the process is exiting, so leave its gauges
            // unchanged. If the deadline were cleared, the last scrapes would suggest that the job
            // was removed on purpose and no more runs are expected.
            None if self.shutdown.is_cancelled() => return,
            None => {}
        }
        let labels = [("lock", self.name)];
        let first = reports.range((series, Values::default())..).next().filter(|((of, _), _)| *of == series);
        let Some(((_, values), _)) = first else { return gauge(JOB_DEADLINE, &labels).set(f64::INFINITY) };
        let has_deadline = values.deadline != Duration::MAX;
        gauge(JOB_DEADLINE, &labels).set(if has_deadline {
            values.deadline.as_secs_f64()
        } else {
            f64::INFINITY
        });
        gauge(JOB_LAST_SUCCESS, &labels).set(values.last_success.as_secs_f64());
        gauge(JOB_PERIOD, &labels).set(values.period.as_secs_f64());
    }
}

impl Drop for JobGauges {
    fn drop(&mut self) {
        if self.reported.is_some() {
            contain_panic(|| self.report(None));
        }
    }
}
