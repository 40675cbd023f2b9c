//! Decides whether a held lock is still valid, and records its loss.

use super::period::LeaseState;
use super::{Duty, Hold, end_after};
use crate::clock::Moment;
use crate::error::LostReason;
use crate::lock::engine::LockContext;
use crate::lock::engine::claim::End;
use crate::lock::settings::OnLost;
use crate::telemetry::{LogLine, ReleaseOutcome};

impl Hold {
    /// Returns the loss reason if the lease has expired or `max_hold` has elapsed at `now`. This is
    /// a local check that does not query the store.
    pub(super) fn expired_reason(&self, now: Moment) -> Option<LostReason> {
        if now < self.deadline() {
            return (now >= self.end_of_max_hold()).then_some(LostReason::MaxHold);
        }
        // The lease has run out. Report `Expired` if a whole TTL passed and no renewal was even
        // sent, as happens when the process is paused. In all other cases the key may still exist,
        // so report `Unconfirmed`.
        let was_tried = matches!(&self.state.lock().duty, Duty::Renew(renewing) if renewing.was_tried());
        let has_expired = now >= self.lease.confirmed() + self.context().settings.ttl();
        Some(if has_expired && !was_tried { LostReason::Expired } else { LostReason::Unconfirmed })
    }

    /// Infers why the key is missing from the store: `Expired` if its TTL has elapsed, and
    /// `Deleted` otherwise.
    pub(super) fn reason_of_absence(&self) -> LostReason {
        let expires = self.lease.confirmed() + self.context().settings.ttl();
        if self.now() < expires { LostReason::Deleted } else { LostReason::Expired }
    }

    /// Returns the current lease state, first marking the lock as lost if its deadline has passed.
    pub(super) fn check_state(&self) -> LeaseState {
        self.state_at(self.now())
    }

    pub(super) fn state_at(&self, now: Moment) -> LeaseState {
        // Check the deadline here, because the background task may not have noticed the expiry yet,
        // for example after the process was paused.
        if self.lease.state() == LeaseState::Held
            && let Some(reason) = self.expired_reason(now)
        {
            self.lose(reason);
        }
        self.lease.state()
    }

    /// Whether the key still contains our token and so keeps other holders out, as far as this
    /// process knows. This can be true even for a lost lock: a shutdown timeout or `max_hold` marks
    /// the lock as lost, but leaves the token in the store.
    pub(crate) fn excludes_others(&self) -> bool {
        let is_lost_by_choice =
            matches!(self.lease.lost_reason(), None | Some(LostReason::Drained | LostReason::MaxHold));
        let is_token_gone = self.state.lock().is_token_gone;
        is_lost_by_choice && !is_token_gone && self.now() < self.deadline()
    }

    /// Whether a loss of this lock stops its work, see [`OnLost`].
    pub(crate) fn stops_on_loss(&self) -> bool {
        self.context().settings.on_lost() == OnLost::Abort
    }

    /// Whether the lock is held now, according to the store's last reply and the local clock.
    pub(crate) fn is_held(&self) -> bool {
        self.check_state() == LeaseState::Held
    }

    /// Why the lock was lost, if it was, or if its deadline has passed.
    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        self.check_state();
        self.lease.lost_reason()
    }

    pub(crate) fn is_released(&self) -> bool {
        self.lease.state() == LeaseState::Released
    }

    /// Marks the lock as lost, updates the metrics, and wakes all futures that wait for the loss.
    /// If the lock was already lost, this returns the original reason.
    pub(crate) fn lose(&self, reason: LostReason) -> LostReason {
        if end_after(reason) != End::MaybeStored {
            self.state.lock().is_token_gone = true;
        }
        let is_first = self.lease.lose(reason);
        // A shutdown timeout (`Drained`) does not stop renewals, so work that ignores the loss
        // signal stays protected. Every other loss reason stops them.
        if reason != LostReason::Drained {
            self.stop_renewing();
        }
        if is_first {
            let now = self.now();
            self.count(ReleaseOutcome::Skipped, Some(reason), now, || Some(self.report_loss(reason, now)));
            // `hold_at_least` requires the key to exist until its period ends, so a background
            // cleanup recreates a key that expired early. Use `MaybeStored` in that case, to make a
            // graceful shutdown wait for the cleanup.
            let is_kept = reason == LostReason::Expired && self.is_kept();
            self.claim.lose(if is_kept { End::MaybeStored } else { end_after(reason) }, now);
            self.loss.notify_waiters();
        }
        self.lease.lost_reason().unwrap_or(reason)
    }

    /// Tears down a lost lock once its work has ended: stops renewals, and starts a background
    /// cleanup if needed.
    pub(super) fn end_lost(&self, reason: LostReason) {
        debug_assert_eq!(self.lease.lost_reason(), Some(reason), "the first reason of a loss stays");
        self.stop_renewing();
        let kept_until = self.state.lock().kept_until.get();
        self.claim.end(end_after(reason), kept_until, None, self.now());
    }

    /// Counts the lock as lost, and returns the line to log. Call this only inside
    /// [`count`](Self::count), so that each lock counts once.
    pub(super) fn report_loss(&self, reason: LostReason, now: Moment) -> LogLine {
        let LockContext { metrics, settings, .. } = &**self.context();
        metrics.lost(self.key(), self.token(), reason, self.held_for(now), settings.ttl())
    }
}
