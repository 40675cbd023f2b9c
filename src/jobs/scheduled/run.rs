//! One try to run a job: acquires the per-tick lock (the *mark*), counts the try in the job's
//! record, runs the work, and stores the result.
//!
//! While the job prepares a run or stores its result, it keeps its locks in [`ProvisionalLocks`].
//! If the job's tokio runtime is blocked during those steps, the background task releases the locks, so
//! that other instances can take over.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;

use super::admission::Admitted;
use super::followed::{Followed, Status};
use super::job::Job;
use super::record::format::TryState;
use super::record::reconcile::LATE_END;
use super::{CLOCK_DIFFERENCE, Run};
use crate::clock::{WallTime, unix_millis};
use crate::error::{AcquireError, LostReason};
use crate::jobs::failure::describe_panic;
use crate::jobs::schedule::Tick;
use crate::jobs::shared::{Priority, Ticket};
use crate::lock::{HeldLock, Locker, ProvisionalLocks, Reference, Work, WorkKind};
use crate::telemetry::{CountedRun, Details, Event, RunOutcome};

/// The positions of a run's two locks in `ProvisionalLocks`. `KEY` locks the job as a whole, and
/// `MARK` locks one tick (due time) of the job.
const KEY: usize = 0;
const MARK: usize = 1;
/// Once a job begins to acquire its locks, its work may start up to this long after the due time,
/// even if `start_within` or the period is shorter. Otherwise a slow store could make the job miss
/// every deadline.
const MIN_START_WINDOW: Duration = Duration::from_secs(1);
/// Jobs with a period shorter than this log their successful runs at `debug` level, to avoid
/// flooding the log.
const MIN_PERIOD_FOR_INFO_LOG: Duration = Duration::from_mins(1);

/// The time range in which a tick's work may start. The shutdown signal closes the window early.
pub(super) struct StartWindow {
    times: Range<WallTime>,
    locker: Locker,
}

impl StartWindow {
    pub(super) fn is_open(&self) -> bool {
        self.times.contains(&self.locker.wall_time()) && !self.locker.stop_requested().is_cancelled()
    }
}

/// The outcome of work that returned or panicked, as opposed to being cancelled. The strings are
/// error messages for the log.
enum WorkEnd {
    Success,
    Error(String),
    Panic(String),
}

impl Job {
    /// Runs the work for this tick, unless another instance is running it or has completed it.
    pub(super) async fn try_tick<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        Admitted { key, run_tickets, store_ticket }: Admitted,
        work: &mut impl FnMut(Run) -> F,
    ) -> Status {
        let began = self.locker.now();
        let (held, locks) = (HeldLock::watching(key.hold()), followed.provisional());
        locks.put(KEY, key);
        let begin = async {
            // A job that queued for its key has no ticket yet. Many such jobs can get their keys
            // together, and would overload the store.
            let _ticket = match store_ticket {
                Some(ticket) => Some(ticket),
                None => self.ticket_with_locks().await,
            };
            self.begin(followed, &held, &locks).await
        };
        let begun = locks.while_polled(begin).await;
        let number = match begun {
            Ok(Continue(number)) => number,
            Ok(Break(status)) => {
                self.finish(&locks, None).await;
                return status;
            }
            Err(_) => return followed.later(),
        };
        let locks = locks.into_locks().await.unwrap_or_default();
        let Ok([key, mark]) = <[Reference; 2]>::try_from(locks) else {
            return followed.later();
        };
        // Check the deadline and both locks again, because the store may have been slow or the
        // runtime briefly blocked.
        let may_run =
            self.start_window(&followed.tick).is_open() && key.hold().is_held() && mark.hold().is_held();
        let status = if may_run {
            let late_retry = self.late_retry(&followed.tick, &held);
            let mark = HeldLock::watching(mark.hold());
            let run = self.run_work(followed, number, [&held, &mark], work);
            match late_retry {
                Some(retry) => retry.limit(run).await,
                None => run.await,
            }
        } else {
            followed.later()
        };
        // Count the failure before the next await. Runs that fail together must get different
        // pauses, so that one ticket returns soon and can show that the fault is over.
        let in_a_row = (may_run && self.has_failed).then(|| self.group.run_failed());
        let locks = followed.provisional();
        let unrecorded = (status == Status::Succeeded).then(|| Unrecorded {
            mark: Some(HeldLock::watching(mark.hold())),
            time_left: self.time_left(&followed.tick).unwrap_or_default(),
        });
        locks.put_after_work(KEY, key);
        locks.put_after_work(MARK, mark);
        self.finish(&locks, unrecorded).await;
        if let Some(in_a_row) = in_a_row {
            drop(run_tickets.run);
            self.pause_after_failure(followed, number, in_a_row, began).await;
            drop(run_tickets.window);
        }
        status
    }

    pub(super) fn start_window(&self, tick: &Tick) -> StartWindow {
        StartWindow {
            times: tick.due..tick.due + self.record.window_of(tick).max(MIN_START_WINDOW),
            locker: self.locker.clone(),
        }
    }

    /// Acquires the per-tick lock (the mark) and increments the stored try count. The caller must
    /// hold the job's `key`. Returns `Continue` with the try number, or `Break` with the tick's
    /// status if the try cannot start.
    async fn begin(
        &mut self,
        followed: &Followed,
        key: &HeldLock,
        locks: &ProvisionalLocks,
    ) -> ControlFlow<Status, u32> {
        let (due, window) = (followed.tick.due, self.start_window(&followed.tick));
        let tick = unix_millis(due);
        // The record rarely changes between ticks, so start with the cached copy to save a read. If
        // the copy is stale, the compare-and-swap in `count_try` fails and the loop reads a fresh
        // one.
        let is_open = |version: &_| self.status_by(version, followed) == Status::Open;
        let mut known = self.record.settled().cloned().filter(is_open);
        for _ in 0..2 {
            let version = match known.take() {
                Some(known) => known,
                None => match self.record.reconcile(Some(due)).await {
                    Ok(version) => version,
                    Err(_) => break,
                },
            };
            match self.status_by(&version, followed) {
                Status::Open if window.is_open() => {}
                Status::Open => break,
                status => return Break(status),
            }
            if !locks.has(MARK) {
                match followed.locker.run_acquisition(&self.key.job_mark(tick), followed.standing_by()).await
                {
                    Ok(mark) => locks.put(MARK, mark),
                    Err(AcquireError::Contended(holder)) if holder.is_finished() => {
                        self.record.succeeded(due);
                        return Break(Status::Succeeded);
                    }
                    Err(_) => break,
                }
            }
            let number = followed.retries.count(version.record) + 1;
            match self
                .record
                .count_try(&version, (tick, number), locks, || window.is_open() && key.is_held())
                .await
            {
                Ok(true) => return Continue(number),
                Ok(false) => {}
                Err(_) => break,
            }
        }
        Break(followed.later())
    }

    /// Runs the work under both of the job's locks, and reports the result to the reconciler, the
    /// metrics and the log.
    async fn run_work<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        number: u32,
        [key, mark]: [&HeldLock; 2],
        work: &mut impl FnMut(Run) -> F,
    ) -> Status {
        let (tick, began) = (followed.tick, self.locker.now());
        self.last_tried_here = Some(unix_millis(tick.due));
        // Record a failure up front, and overwrite it with the real outcome below. If the work's
        // destructor panics before then, the try still counts as failed.
        self.record.ended(tick.due, number, TryState::Failed);
        followed.retries.ended(number, TryState::Failed, began);
        self.metrics
            .write(Event::RunStarted, Details { try_number: Some(number), ..Details::of_tick(tick.due) });
        let until_next = tick.period.unwrap_or_default().saturating_sub(tick.age(self.ticker.now()));
        let scope = self.locker.scope(WorkKind::Scheduled(until_next), [key.hold(), mark.hold()]).begin();
        let run = Run { due: tick.due, held: HeldLock::lending(key.hold()) };
        // Call `work` inside the future, so that a panic in the closure itself is caught too.
        let work = async move { work(run).await.map_or_else(WorkEnd::Error, |()| WorkEnd::Success) };
        let work = async move {
            AssertUnwindSafe(work)
                .catch_unwind()
                .await
                .unwrap_or_else(|panic| WorkEnd::Panic(describe_panic(&*panic)))
        };
        let mut counted = CountedRun::new(self.locker.metrics());
        let result = Work::new(scope, Box::pin(work)).await;
        let (outcome, reason) = match result {
            Ok(WorkEnd::Success) => (RunOutcome::Succeeded, None),
            // Returning an error is how a job stops early during a shutdown. If that counted as a
            // failure, a rolling restart would raise an alert.
            Ok(WorkEnd::Error(error)) if self.locker.is_shutting_down() => (RunOutcome::Stopped, Some(error)),
            Ok(WorkEnd::Error(error)) => (RunOutcome::Failed, Some(error)),
            Ok(WorkEnd::Panic(panic)) => (RunOutcome::Panicked, Some(panic)),
            Err(lost @ LostReason::MaxHold) if !self.locker.is_shutting_down() => {
                (RunOutcome::Failed, Some(lost.to_string()))
            }
            Err(lost) => (RunOutcome::Stopped, Some(lost.to_string())),
        };
        counted.ended(outcome);
        self.has_failed = matches!(outcome, RunOutcome::Failed | RunOutcome::Panicked);
        let (now, time_left) = (self.locker.now(), self.time_left(&tick));
        followed.inherited_delay = followed.inherited_delay.saturating_sub(now.since(began));
        let details = Details {
            try_number: Some(number),
            duration: Some(now.since(began)),
            ..Details::of_tick(tick.due)
        };
        let Some(reason) = reason else {
            extend_mark(mark, tick.time_left(self.ticker.now()));
            self.group.run_succeeded();
            self.record.succeeded(tick.due);
            let is_frequent = tick.period.is_some_and(|period| period < MIN_PERIOD_FOR_INFO_LOG);
            self.metrics
                .write(if is_frequent { Event::FrequentRunSucceeded } else { Event::RunSucceeded }, details);
            return Status::Succeeded;
        };
        let is_last = followed.retries.is_last(number) || time_left.is_none();
        let (state, event) = match (outcome, is_last) {
            (RunOutcome::Stopped, false) => (TryState::Stopped, Event::RunStopped),
            (RunOutcome::Stopped, true) => (TryState::Stopped, Event::LastRunStopped),
            (_, false) => (TryState::Failed, Event::RunFailed),
            (_, true) => (TryState::Failed, Event::LastRunFailed),
        };
        self.record.ended(tick.due, number, state);
        followed.retries.ended(number, state, now);
        let details = Details { reason: Some(&reason), ..details };
        if is_last {
            self.metrics.write_lost_tick(event, details);
        } else {
            self.metrics.write(event, details);
        }
        // If it is too late for a retry, report the run as missed now. The job's loop would
        // normally do so at its next status check, but during a shutdown it exits before that
        // check.
        if time_left.is_none() {
            self.record.miss(tick.due, LATE_END);
        }
        followed.later()
    }

    /// Waits for a ticket to send commands while the job holds a lock. The tickets limit the load
    /// on the store when thousands of runs start or end together. The wait is cancelled when a
    /// drain ends or times out, so that an unresponsive store cannot delay process exit by minutes.
    async fn ticket_with_locks(&self) -> Option<Ticket> {
        self.locker.unless_drained(self.group.store_ticket(Priority::Urgent)).await
    }

    /// Stores the run's result, then releases the per-tick lock (the mark), then the job's key. The
    /// order matters: another instance must not find a lock free before the result is stored, or it
    /// could assume a crash.
    async fn finish(&mut self, locks: &ProvisionalLocks, mut unrecorded: Option<Unrecorded>) {
        let finish = async {
            let _ticket = self.ticket_with_locks().await;
            self.record.flush().await;
            match unrecorded.take() {
                Some(mut recorded) if !self.record.has_pending_write() => recorded.mark = None,
                unrecorded => drop(unrecorded),
            }
            for position in [MARK, KEY] {
                if let Some(lock) = locks.take([position]).pop() {
                    // If the store does not answer, the background task retries the release.
                    let _ = lock.release().await;
                }
            }
        };
        // If the runtime is blocked, the background task releases the locks.
        let _ = locks.while_polled(finish).await;
    }
}

/// Keeps a successful run's per-tick lock (the mark) in the store, so that no instance repeats the
/// run. The lock expires once it is too late for any instance to start the run.
///
/// This takes effect even if the job is then dropped or the store does not reply, because the
/// background task takes over setting the TTL.
fn extend_mark(mark: &HeldLock, time_left: Duration) {
    mark.hold_at_least(mark.hold().age() + time_left + CLOCK_DIFFERENCE);
}

/// Keeps the mark of a success until no retry can start, unless the record has that success. A record
/// that still says `Running` would otherwise pass for a crash once the mark has expired.
struct Unrecorded {
    mark: Option<HeldLock>,
    time_left: Duration,
}

impl Drop for Unrecorded {
    fn drop(&mut self) {
        if let Some(mark) = self.mark.as_ref().filter(|mark| mark.is_held()) {
            extend_mark(mark, self.time_left);
        }
    }
}
