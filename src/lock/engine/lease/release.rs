//! Releases a lock in the store once it is no longer in use.
//!
//! Only one task is responsible for the release at a time. Initially, that is the holder's own task
//! or, with `ReleaseMode::Background`, another task on the same runtime. If that task is dropped or
//! no longer polled, the locker's background task takes over and resends the release. Only the
//! first result is recorded in the metrics.
//!
//! A release that fails or times out is not retried here. The token is marked as
//! [`End::MaybeStored`], and a background cleanup retries the release (`claim/cleanup/`).

use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::period::LeaseState;
use super::{Duty, Lease, State, Usage};
use crate::clock::Moment;
use crate::error::{LockError, LostReason};
use crate::lock::engine::background::Observer;
use crate::lock::engine::claim::{End, give_back, hand_over};
use crate::lock::engine::outage::MeteredStore;
use crate::lock::engine::table::{POLL_TOLERANCE, ReleaseAnswer};
use crate::store::queue::PassOn;
use crate::store::{Release, StoreError, StoreErrorKind};
use crate::sync::MutexGuard;
use crate::telemetry::{LogLine, ReleaseOutcome};

/// If the release task has not started within this time, its runtime is assumed to be blocked. The
/// background task then sends the release instead, so that the next request is not held up.
const FIRST_POLL: Duration = Duration::from_millis(100);
/// A TTL is rounded down to whole milliseconds, so a key can expire this much earlier than asked.
const TTL_ROUNDING: Duration = Duration::from_millis(1);

/// What will send a release that has [begun](Lease::begin_release).
#[derive(Clone, Copy)]
pub(crate) enum Sender {
    /// [`Lease::release`]
    Caller,
    /// [`Lease::release_in_task`]
    Task,
    /// [`Lease::release_in_background`]
    Background,
}

pub(super) struct Releasing {
    /// The deadline at which the background task takes over the release from the holder's task.
    /// `None` after the takeover.
    pub(super) take_over_at: Option<Moment>,
    /// Whether a release command has already been sent. If so, Redis may have executed it, and a
    /// second release that finds the token missing must not report a lost lock.
    was_sent: bool,
}

impl Releasing {
    fn is_taken_over(&self) -> bool {
        self.take_over_at.is_none()
    }
}

impl<U: Usage> Lease<U> {
    /// Sends the release that began at `now`, and waits for the store's reply.
    pub(in crate::lock) async fn release(self: &Arc<Self>, now: Moment) -> Result<(), LockError> {
        // If this future is dropped, the background task sends the release.
        let sender = DropGuard::new(self, Self::release_in_background);
        let result = self.send_release(None, now).await;
        // The guard would lock the state only to find nothing to delegate.
        DropGuard::dismiss(sender);
        match result? {
            Release::Missing => Err(LockError::Lost(self.reason_of_absence())),
            Release::NotOwned => Err(LockError::Lost(LostReason::TakenOver)),
            _ => Ok(()),
        }
    }

    /// Sends the release that began at `now` in a task on the current runtime, which avoids waking the
    /// background task.
    pub(in crate::lock) fn release_in_task(self: &Arc<Self>, now: Moment) {
        let engine = &self.context().engine;
        engine.table.request_ended(&self.claim.id, now);
        // If the task is dropped, the background task sends the release.
        let lease = DropGuard::new(Arc::clone(self), |lease| lease.release_in_background());
        engine.release_tasks.run(Box::pin(async move {
            let now = lease.now();
            if let Duty::Release(Releasing { take_over_at: Some(at), .. }) = &mut lease.state.lock().duty {
                // The release task has started, so reset its deadline to two command timeouts. If
                // it is no longer polled, the background task then resends the release. That is still in time
                // for the next local request for this key, which waits up to three timeouts.
                *at = now + lease.longest_release();
            }
            lease.send_unawaited(None, now).await;
        }));
    }

    /// The longest time that a release can take. The worst case is two commands: a rejected attempt
    /// to transfer the lock directly to a local waiter, and then a plain release.
    fn longest_release(&self) -> Duration {
        self.context().settings.command_timeout() * 2
    }

    /// Ends a lease that is no longer in use. The caller must then let `sender` send the release, or the
    /// background task takes over. Fails if the lock was lost, which needs no release.
    pub(in crate::lock) fn begin_release(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State<U>>,
        sender: Sender,
        now: Moment,
    ) -> Result<(), LostReason> {
        let limit = match sender {
            // Add `POLL_TOLERANCE`, so that a task that is merely slow can finish first. A duplicate release
            // can hide a lost lock, because a missing key then looks like the other release's success.
            Sender::Caller => self.longest_release() + POLL_TOLERANCE,
            Sender::Task => FIRST_POLL,
            Sender::Background => POLL_TOLERANCE,
        };
        // Mark the lease as released and switch `duty` from renewing to releasing while the mutex
        // is held. Otherwise the background task could start to renew a lock that is being
        // released.
        if let LeaseState::Lost(reason) = self.period.release() {
            drop(state);
            self.end_lost(reason);
            return Err(reason);
        }
        // A timer must wake the background task in case the caller never finishes the release.
        // Avoid setting a new timer if an existing one fires within `POLL_TOLERANCE`. That is usual for
        // a short-lived lock, whose timer for subscribing to key changes is still pending.
        let is_due_soon =
            matches!(&state.duty, Duty::Renew(renewing) if renewing.is_watched_by(now + POLL_TOLERANCE));
        let may_be_extended = matches!(&state.duty, Duty::Renew(renewing) if renewing.is_in_flight);
        state.duty = Duty::Release(Releasing { take_over_at: Some(now + limit), was_sent: false });
        drop(state);
        // Assume that a renewal in flight extends the TTL. If the release fails, the cleanup
        // retries until the key must have expired, and may compute that time before the renewal's
        // reply arrives.
        if may_be_extended {
            self.claim.renewed(now);
        }
        if !is_due_soon {
            self.reschedule();
        }
        Ok(())
    }

    /// Delegates the release to the background task, unless the release is already delegated or
    /// finished.
    pub(in crate::lock) fn release_in_background(self: &Arc<Self>) {
        match &mut self.state.lock().duty {
            Duty::Release(Releasing { take_over_at: at @ Some(_), .. }) => *at = None,
            _ => return,
        }
        self.background().unschedule(&self.slot);
        self.context().engine.table.request_ended(&self.claim.id, self.now());
        let lease = Arc::clone(self);
        let is_accepted = self.background().run(move |store| {
            let lease = Arc::clone(&lease);
            Box::pin(async move { lease.send_unawaited(Some(&*store), lease.now()).await })
        });
        if !is_accepted {
            // The background queue is full, so record the release as failed. This also tries to
            // queue a cleanup. If the cleanup is rejected too, the lock stays held until its TTL
            // expires.
            self.end_unanswered();
        }
    }

    async fn send_unawaited(&self, background: Option<&dyn MeteredStore>, now: Moment) {
        // A custom store can panic in the release. Catch the panic, so that a cleanup still starts
        // and removes the token from the store.
        if AssertUnwindSafe(self.send_release(background, now)).catch_unwind().await.is_err() {
            self.end_unanswered();
        }
    }

    /// Releases the lock or hands it over, and records the result in the metrics. The background
    /// task passes its own store handle as `background`; other callers pass `None`.
    async fn send_release(
        &self,
        background: Option<&dyn MeteredStore>,
        sent: Moment,
    ) -> Result<Release, StoreError> {
        let in_background = background.is_some();
        // Using `has_cooldown` below keeps `cooldown_end` out of this future, whose size has a limit.
        let (was_sent, has_cooldown, cooldown_end) = {
            let mut state = self.state.lock();
            let cooldown_end = state.cooldown_end.get().filter(|until| sent < *until);
            match &mut state.duty {
                Duty::Release(release) if release.is_taken_over() == in_background => {
                    (std::mem::replace(&mut release.was_sent, true), cooldown_end.is_some(), cooldown_end)
                }
                // There is nothing to send: the release has either finished or been taken over by
                // the background task.
                _ => return Ok(Release::Released),
            }
        };
        let context = self.context();
        let store = background.unwrap_or(&*context.engine.store);
        let (pass_on, receiver) = if was_sent {
            (PassOn::CLEAN_UP, None)
        } else {
            // Do not transfer the lock directly to a local waiter if one of our acquire commands is
            // still unanswered. The race: the transfer is delayed, so a cleanup deletes the key.
            // The old acquire command arrives and stores our token again. The delayed transfer then
            // succeeds, and gives the lock to a waiter that may have already left.
            let may_hand_over = !has_cooldown && !self.claim.may_arrive();
            context.engine.table.release(&self.claim.id, may_hand_over, sent)
        };
        let next_stays_until = match &receiver {
            Some(receiver) => receiver.waits_until,
            None => cooldown_end.unwrap_or(Moment::NEVER),
        };
        let mut owned = self.owned();
        owned.pass_on = store.has_queue().then_some(&pass_on);
        let result = match receiver {
            Some(receiver) => Box::pin(hand_over(context, store, owned, receiver, sent)).await,
            None => give_back(store, owned, cooldown_end, sent).await,
        };
        // If both the holder's task and the background task send a release, the second release
        // finds the token gone. Do not report that as a lost lock.
        let may_be_second = || was_sent || (!in_background && self.has_other_sender());
        let result = match result {
            // `hold_at_least` requires the key to still exist, so an earlier release would not have
            // deleted it. Report `Missing`, so that a cleanup can recreate the key if it expired.
            Ok(Release::Missing) if has_cooldown => Ok(Release::Missing),
            Ok(Release::Missing | Release::NotOwned) if may_be_second() => Ok(Release::Released),
            result => result,
        };
        context.note_permission(&result);
        self.end_answered(&result, sent, next_stays_until);
        result
    }

    fn has_other_sender(&self) -> bool {
        !matches!(self.state.lock().duty, Duty::Release(Releasing { take_over_at: Some(_), .. }))
    }

    /// Records a release's result in the metrics, logs any failure, and starts a cleanup if the
    /// token may still be stored.
    fn end_answered(&self, result: &Result<Release, StoreError>, sent: Moment, next_stays_until: Moment) {
        let now = self.now();
        let outcome = match result {
            Ok(Release::Missing | Release::NotOwned) => ReleaseOutcome::NotOwned,
            Ok(_) if now >= self.deadline() => ReleaseOutcome::Late,
            Ok(_) => ReleaseOutcome::Released,
            Err(_) => ReleaseOutcome::Error,
        };
        let loss = match result {
            Ok(Release::Missing) => Some(LostReason::Deleted),
            Ok(Release::NotOwned) => Some(LostReason::TakenOver),
            _ => None,
        };
        let loss = loss.filter(|_| self.must_be_stored_at(now, next_stays_until));
        self.count(outcome, loss, now, || {
            let has_failed = matches!(outcome, ReleaseOutcome::NotOwned | ReleaseOutcome::Error);
            has_failed.then(|| self.report_failure(result.as_ref().err(), loss, now))
        });
        let end = match result {
            Ok(Release::Missing) if self.reason_of_absence() == LostReason::Expired => End::Expired,
            Ok(_) => End::NeedsNoCleanup,
            Err(error) if error.kind() == StoreErrorKind::NoPermission => End::Forbidden,
            Err(error) if error.kind().is_retryable_release() => End::MaybeStored,
            Err(_) => End::NeedsNoCleanup,
        };
        let was_passed_on = matches!(result, Ok(Release::PassedOn));
        self.end(end, Some(ReleaseAnswer { round_trip: now.since(sent), was_passed_on }), now);
    }

    /// Whether only a loss can explain that a release, answered at `now`, found its token gone. A
    /// counted loss raises a critical alert, so a key that may have ended after the work must not
    /// count.
    ///
    /// After the lease's deadline, the key may have expired. If the release replaces our token with
    /// another one, the key can also be gone from `next_stays_until` on:
    ///
    /// - A `hold_at_least` period ends then, so a resent release finds the key expired.
    /// - The receiver of a handover stops waiting then, and its cleanup removes both tokens. The
    ///   receiver's own TTL always ends later.
    fn must_be_stored_at(&self, now: Moment, next_stays_until: Moment) -> bool {
        now + TTL_ROUNDING < self.deadline().min(next_stays_until)
    }

    /// Counts the `loss` that a failed release found, if any, and returns the lines to log. The
    /// lease stays `Released`, because the work has ended and keeps its result.
    #[cold]
    fn report_failure(&self, error: Option<&StoreError>, loss: Option<LostReason>, now: Moment) -> LogLine {
        let log_failure = self.metrics().release_failed(self.key(), self.token(), error, self.held_for(now));
        let Some(reason) = loss else { return log_failure };
        let log_loss = self.report_loss(reason, now);
        Box::new(move || {
            log_loss();
            log_failure();
        })
    }

    /// Records a release as failed after it panicked or could not be queued. The token may still be
    /// stored, so this starts a cleanup.
    fn end_unanswered(&self) {
        let now = self.now();
        self.count(ReleaseOutcome::Error, None, now, || None);
        self.end(End::MaybeStored, None, now);
    }

    fn end(&self, end: End, answer: Option<ReleaseAnswer>, now: Moment) {
        let mut state = self.state.lock();
        debug_assert!(!state.usage.is_in_use(), "a token is released only after its last use");
        state.duty = Duty::None;
        let cooldown_end = state.cooldown_end.get();
        drop(state);
        self.background().unschedule(&self.slot);
        self.claim.end(end, cooldown_end, answer, now);
    }
}
