//! One try of a tick: takes the mark, counts the try, runs the work, and records its
//! end.
//!
//! Before and after the work, the locks are [`Unreturned`]. If the job's runtime is blocked then, they
//! are taken back, so that the other instances can continue.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;

use super::admission::Admitted;
use super::failure::describe_panic;
use super::followed::{Followed, Status};
use super::job::Job;
use super::ledger::LATE_END;
use super::record::State;
use super::{CLOCK_DIFFERENCE, Run};
use crate::clock::unix_millis;
use crate::error::{AcquireError, LockError, LostReason};
use crate::jobs::schedule::Tick;
use crate::lock::{AcquireOptions, HeldLock, IfHeld, KeptLock, Permit, Priority, Unreturned};
use crate::telemetry::{Details, Event, RunOutcome};

/// The indexes of the two locks of a try.
const KEY: usize = 0;
const MARK: usize = 1;
/// A try that begins within a shorter window may start its run until this long after its tick. The
/// commands before a run would otherwise use up the window, and on a distant store no tick would run.
const TO_BEGIN: Duration = Duration::from_secs(1);
/// The runs of a job with a shorter period are logged at `debug`, because they would fill the log.
const FREQUENT: Duration = Duration::from_secs(60);

impl Job {
    /// Runs the work, if no other instance does or has done so.
    pub(super) async fn try_tick<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        Admitted { key, run_permit: _run_permit, store_permit }: Admitted,
        work: &mut impl FnMut(Run) -> F,
    ) -> Status {
        let (held, locks) = (key.held().clone(), followed.unreturned());
        locks.put(KEY, key.into_kept());
        let begun = locks.while_polled(self.begin(followed, &held, &locks)).await;
        drop(store_permit);
        let number = match begun {
            Ok(Ok(number)) => number,
            Ok(Err(status)) => {
                self.finish(&locks).await;
                return status;
            }
            Err(_) => return followed.later(),
        };
        let Ok(Ok([key, mark])) = locks.into_locks().await.map(<[KeptLock; 2]>::try_from) else {
            return followed.later();
        };
        // The store may have been slow, or the runtime blocked for a moment.
        let status = if self.may_start(&followed.tick)() && key.held().is_held() && mark.held().is_held() {
            self.run_work(followed, number, [key.held(), mark.held()], work).await
        } else {
            followed.later()
        };
        let locks = followed.unreturned();
        locks.put_after_work(KEY, key);
        locks.put_after_work(MARK, mark);
        let has_lost_mark = self.finish(&locks).await;
        if status == Status::Succeeded && has_lost_mark {
            self.mark_again(followed).await;
        }
        status
    }

    /// Returns a function that tells whether the run of a try that began in its window may start now.
    pub(super) fn may_start(&self, tick: &Tick) -> impl Fn() -> bool + use<> {
        let tick = Tick { window: tick.window.max(TO_BEGIN), ..*tick };
        let (clock, signalled) = (self.locker.context.engine.clock.clone(), self.signalled.clone());
        move || (tick.due..tick.due + tick.window).contains(&clock.wall_time()) && !signalled.is_cancelled()
    }

    /// Takes the mark and counts the try, while the job's `key` is held. Returns the number of the
    /// try, or why there is none.
    async fn begin(
        &mut self,
        followed: &Followed,
        key: &HeldLock,
        locks: &Unreturned,
    ) -> Result<u32, Status> {
        let (due, may_start) = (followed.tick.due, self.may_start(&followed.tick));
        let tick = unix_millis(due);
        // The record has usually not changed since the last tick. If it has, counting the try fails.
        let is_open = |version: &_| self.status_by(version, followed) == Status::Open;
        let mut known = self.ledger.settled().cloned().filter(is_open);
        for _ in 0..2 {
            let version = match known.take() {
                Some(known) => known,
                None => self.ledger.read(Some(due)).await.map_err(|_| followed.later())?,
            };
            match self.status_by(&version, followed) {
                Status::Open if may_start() => {}
                Status::Open => break,
                status => return Err(status),
            }
            if !locks.has(MARK) {
                match followed.locker.run_acquisition(&self.key.job_mark(tick), followed.standing_by()).await
                {
                    Ok(mark) => locks.put(MARK, mark.into_kept()),
                    Err(AcquireError::Contended(holder)) if holder.is_finished() => {
                        self.ledger.succeeded(due);
                        return Err(Status::Succeeded);
                    }
                    Err(_) => break,
                }
            }
            let number = followed.tries.count(version.record) + 1;
            match self
                .ledger
                .count_try(&version, (tick, number), locks, || may_start() && key.is_held())
                .await
            {
                Ok(true) => return Ok(number),
                Ok(false) => {}
                Err(_) => break,
            }
        }
        Err(followed.later())
    }

    /// Runs the work under the job's key and the mark, and notes, counts and logs how it has ended.
    async fn run_work<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        number: u32,
        [key, mark]: [&HeldLock; 2],
        work: &mut impl FnMut(Run) -> F,
    ) -> Status {
        let (tick, engine) = (followed.tick, &key.hold().context().engine);
        let began = engine.clock.now();
        // The try counts as failed until it has another result, because the work's destructor can panic.
        self.ledger.ended(tick.due, number, State::Failed);
        followed.tries.ended(number, State::Failed, began);
        self.metrics
            .write(Event::RunStarted, Details { try_number: Some(number), ..Details::of_tick(tick.due) });
        let run = Run { due: tick.due, held: key.clone() };
        // The call is inside the future, because it can panic too.
        let work = AssertUnwindSafe(async move { work(run).await }).catch_unwind();
        let mut counted = self.metrics.run_started();
        let result = key.run_as_set(mark.run_as_set(work)).await.and_then(|result| result);
        let (outcome, reason) = match result {
            Ok(Ok(Ok(()))) => (RunOutcome::Succeeded, None),
            // Work returns an error to stop early during a shutdown. If that counted as a failure, a
            // rolling restart would raise an alert.
            Ok(Ok(Err(error))) if engine.shutdown.begun.is_cancelled() => (RunOutcome::Stopped, Some(error)),
            Ok(Ok(Err(error))) => (RunOutcome::Failed, Some(error)),
            Ok(Err(panic)) => (RunOutcome::Panicked, Some(describe_panic(&*panic))),
            Err(lost @ LostReason::MaxHold) if !engine.shutdown.begun.is_cancelled() => {
                (RunOutcome::Failed, Some(lost.to_string()))
            }
            Err(lost) => (RunOutcome::Stopped, Some(lost.to_string())),
        };
        counted.ended(outcome);
        self.has_failed = matches!(outcome, RunOutcome::Failed | RunOutcome::Panicked);
        let (now, time_left) = (engine.clock.now(), self.time_left(&tick));
        let details = Details {
            try_number: Some(number),
            duration: Some(now.since(began)),
            ..Details::of_tick(tick.due)
        };
        let Some(reason) = reason else {
            keep_mark(mark, time_left);
            self.ledger.succeeded(tick.due);
            let is_frequent = tick.period.is_some_and(|period| period < FREQUENT);
            self.metrics
                .write(if is_frequent { Event::FrequentRunSucceeded } else { Event::RunSucceeded }, details);
            return Status::Succeeded;
        };
        let is_last = followed.tries.is_last(number) || time_left.is_none();
        let (state, event) = match (outcome, is_last) {
            (RunOutcome::Stopped, false) => (State::Stopped, Event::RunStopped),
            (RunOutcome::Stopped, true) => (State::Stopped, Event::LastRunStopped),
            (_, false) => (State::Failed, Event::RunFailed),
            (_, true) => (State::Failed, Event::LastRunFailed),
        };
        self.ledger.ended(tick.due, number, state);
        followed.tries.ended(number, state, now);
        let details = Details { reason: Some(&reason), ..details };
        if is_last {
            self.metrics.write_lost_tick(event, details);
        } else {
            self.metrics.write(event, details);
        }
        // Count the miss now, because during a shutdown the job ends before it reads the status again.
        if time_left.is_none() {
            self.ledger.miss(tick.due, LATE_END);
        }
        followed.later()
    }

    /// Thousands of runs can end together, so their last commands need a permit too. The wait ends with
    /// the drain, or a store that hangs would keep the process alive for minutes.
    async fn permit_to_finish(&self) -> Option<Permit> {
        let closed = &self.locker.context.engine.shutdown.closed;
        closed.run_until_cancelled(self.group.store_permit(Priority::Urgent)).await
    }

    /// Writes the record, and then releases the mark and the key. In this order, no instance finds a
    /// running try without its mark, or a free key before the result. Returns whether the store had
    /// lost the mark.
    async fn finish(&mut self, locks: &Unreturned) -> bool {
        let finish = async {
            let _permit = self.permit_to_finish().await;
            self.ledger.flush().await;
            let mut has_lost_mark = false;
            if let Some(mark) = locks.take([MARK]).pop() {
                has_lost_mark = matches!(mark.release().await, Err(LockError::Lost(_)));
            }
            if let Some(key) = locks.take([KEY]).pop() {
                // If the store does not answer, the background task repeats the release.
                let _ = key.release().await;
            }
            has_lost_mark
        };
        locks.while_polled(finish).await.unwrap_or(false)
    }

    /// Writes the mark of a tick that has succeeded again, or instances of version 0.1.3 would repeat it.
    async fn mark_again(&mut self, followed: &Followed) {
        let _permit = self.permit_to_finish().await;
        let context = &followed.locker.context;
        let options =
            AcquireOptions { if_held: IfHeld::StandBy, ..context.skipping(context.settings.max_wait()) };
        let key = self.key.job_mark(unix_millis(followed.tick.due));
        if let Ok(mark) = followed.locker.run_acquisition(&key, options).await {
            keep_mark(mark.held(), self.time_left(&followed.tick));
            let _ = mark.release().await;
        }
    }
}

/// Keeps the mark as finished after its release, until no instance can start its tick any more. If the
/// job is dropped now or the store does not answer, the background task finishes the mark.
fn keep_mark(mark: &HeldLock, time_left: Option<Duration>) {
    let held_for = mark.hold().context().engine.clock.now().since(mark.hold().starts_at());
    mark.hold_at_least(held_for + time_left.unwrap_or_default() + CLOCK_DIFFERENCE);
}
