//! Decides whether a lease is still valid, records its loss, and ends it without a release.

use super::period::LeaseState;
use super::{Duty, Lease, Usage, end_after};
use crate::clock::Moment;
use crate::error::LostReason;
use crate::lock::engine::LockContext;
use crate::lock::engine::claim::End;
use crate::telemetry::{LogLine, ReleaseOutcome};

impl<U: Usage> Lease<U> {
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
        let has_expired = now >= self.period.confirmed() + self.context().settings.ttl();
        Some(if has_expired && !was_tried { LostReason::Expired } else { LostReason::Unconfirmed })
    }

    /// Infers why the key is missing from the store: `Expired` if its TTL has elapsed, and
    /// `Deleted` otherwise.
    pub(super) fn reason_of_absence(&self) -> LostReason {
        let expires = self.period.confirmed() + self.context().settings.ttl();
        if self.now() < expires { LostReason::Deleted } else { LostReason::Expired }
    }

    /// Returns the current lease state, first marking the lock as lost if its deadline has passed.
    pub(super) fn check_state(&self) -> LeaseState {
        self.state_at(self.now())
    }

    pub(in crate::lock) fn state_at(&self, now: Moment) -> LeaseState {
        // Check the deadline here, because the background task may not have noticed the expiry yet,
        // for example after the process was paused.
        if self.period.state() == LeaseState::Held
            && let Some(reason) = self.expired_reason(now)
        {
            self.lose(reason);
        }
        self.period.state()
    }

    /// Whether the key still contains our token and so keeps other holders out, as far as this
    /// process knows. This can be true even for a lost lock: a shutdown timeout or `max_hold` marks
    /// the lock as lost, but leaves the token in the store.
    pub(crate) fn excludes_others(&self) -> bool {
        let is_lost_by_choice =
            matches!(self.period.lost_reason(), None | Some(LostReason::Drained | LostReason::MaxHold));
        let is_token_gone = self.state.lock().is_token_gone;
        is_lost_by_choice && !is_token_gone && self.now() < self.deadline()
    }

    /// Whether the token may be in the store, even if the lock was lost.
    pub(in crate::lock) fn may_be_stored(&self) -> bool {
        let is_stored = self.period.lost_reason().is_none_or(|reason| end_after(reason) == End::MaybeStored);
        is_stored && !self.state.lock().is_token_gone
    }

    /// Whether the lock is held now, according to the store's last reply and the local clock.
    pub(crate) fn is_held(&self) -> bool {
        self.check_state() == LeaseState::Held
    }

    /// Why the lock was lost, if it was, or if its deadline has passed.
    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        if let LeaseState::Lost(reason) = self.check_state() { Some(reason) } else { None }
    }

    pub(crate) fn is_released(&self) -> bool {
        self.period.state() == LeaseState::Released
    }

    /// Marks the lock as lost, updates the metrics, and wakes all futures that wait for the loss.
    /// If the lock was already lost, this returns the original reason.
    pub(crate) fn lose(&self, reason: LostReason) -> LostReason {
        if end_after(reason) != End::MaybeStored {
            self.state.lock().is_token_gone = true;
        }
        let is_first = self.period.lose(reason);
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
            let has_cooldown = reason == LostReason::Expired && self.has_cooldown();
            self.claim.lose(if has_cooldown { End::MaybeStored } else { end_after(reason) }, now);
            self.changed.notify_waiters();
        }
        self.period.lost_reason().unwrap_or(reason)
    }

    /// Tears down a lost lock once its work has ended: stops renewals, and starts a background
    /// cleanup if needed.
    pub(in crate::lock) fn end_lost(&self, reason: LostReason) {
        debug_assert_eq!(self.period.lost_reason(), Some(reason), "the first reason of a loss stays");
        self.stop_renewing();
        let cooldown_end = self.state.lock().cooldown_end.get();
        self.claim.end(end_after(reason), cooldown_end, None, self.now());
    }

    /// Ends the lease without a command, so that its token stays in the store until its TTL ends. Returns
    /// `false` if the caller has to release the lock instead.
    pub(in crate::lock) fn expire(&self, now: Moment) -> bool {
        // Only a release can store the period of `hold_at_least`. That release must not shorten the
        // key's life, so the period lasts at least until the expiry.
        if self.has_cooldown() {
            let expiry = self.period.confirmed() + self.context().settings.ttl();
            self.hold_at_least(expiry.since(self.granted));
            return false;
        }
        self.period.release();
        self.stop_renewing();
        self.count(ReleaseOutcome::Skipped, self.period.lost_reason(), now, || None);
        self.claim.leave_to_expire(now);
        true
    }

    /// Counts the lock as lost, and returns the line to log. Call this only inside
    /// [`count`](Self::count), so that each lock counts once.
    pub(super) fn report_loss(&self, reason: LostReason, now: Moment) -> LogLine {
        let LockContext { metrics, settings, .. } = &**self.context();
        metrics.lost(self.key(), self.token(), reason, self.held_for(now), settings.ttl())
    }
}
