//! **Work that is cut leaves its locks to expire,** as after a crash.
//!
//! Work is *cut* if its future is dropped while it waits. A database may still be executing what the
//! work has sent, such as a `COMMIT`, so the next holder could read stale data. The work's keys
//! therefore stay in the store until their TTL ends, without renewal.
//!
//! `lock/work` decides when work is cut, and marks its locks. The mark takes effect when a lock's last
//! reference is dropped.

use std::future::pending;

use tokio::runtime::Handle;

use super::cause::Cause;
use super::{Hold, end_after};
use crate::clock::{Moment, OptionalMoment};
use crate::lock::engine::claim::End;
use crate::telemetry::{Details, Event, ReleaseOutcome};

impl Hold {
    pub(crate) fn mark_cut(&self, cause: Cause) {
        let now = self.now();
        let mut state = self.state.lock();
        if !(state.is_permit && cause.spares_permits()) {
            (state.cut_by, state.cut_at) = (Some(cause), OptionalMoment::of(now));
        }
    }

    /// Called for an explicit release. The application frees the lock even if it has dropped the lock's
    /// work, or left work running. A loss still counts, because `run` and then `release` is the usual code
    /// for work that is not meant to be cut.
    pub(crate) fn free_on_purpose(&self) {
        let mut state = self.state.lock();
        state.is_freed_on_purpose = true;
        state.cut_by.take_if(|cause| *cause == Cause::Dropped);
    }

    /// Counts work that may write, from its first wait until [`end_write`](Self::end_write). A drain that
    /// ends the lock of an idle stream needs this count.
    pub(crate) fn begin_write(&self) {
        self.state.lock().writers += 1;
    }

    pub(crate) fn end_write(&self) {
        self.state.lock().writers -= 1;
    }

    /// Called when a moved handle was the last reference. A runtime that ends drops the handle's task
    /// wherever it waits. tokio shows that it is ending only by cancelling a new task immediately.
    pub(super) fn mark_if_runtime_is_ending(&self) -> bool {
        let Ok(probe) = Handle::try_current().map(|runtime| runtime.spawn(pending::<()>())) else {
            return false;
        };
        let is_ending = probe.is_finished();
        probe.abort();
        if is_ending {
            self.mark_cut(Cause::RuntimeEnded);
        }
        is_ending
    }

    /// Decides what becomes of a lock whose last reference was dropped after, or during, work that
    /// was cut. Returns `true` if the lock has ended in this process, and `false` if the caller has to
    /// release it.
    #[cold]
    pub(super) fn leave_to_expire(&self, now: Moment) -> bool {
        let Some(cause) = self.cause_of_expiry(now) else { return false };
        // A drain can get here for an idle stream, before that stream is dropped.
        let is_first = !std::mem::replace(&mut self.state.lock().is_left, true);
        if is_first {
            let details = Details { reason: Some(&cause), ..Details::of(self.key()) };
            self.context().metrics.log().write(Event::LeftToExpire, details);
        }
        // Only a release can store the period of `hold_at_least`. That release must not shorten the
        // key's life, so the period lasts at least until the expiry.
        if self.is_kept() {
            let expiry = self.lease.confirmed() + self.context().settings.ttl();
            self.hold_at_least(expiry.since(self.granted));
            return false;
        }
        self.lease.release();
        self.stop_renewing();
        self.count(ReleaseOutcome::Skipped, self.lease.lost_reason(), now, || None);
        self.claim.leave_to_expire(now);
        true
    }

    fn cause_of_expiry(&self, now: Moment) -> Option<Cause> {
        let is_stored = self.lease.lost_reason().is_none_or(|reason| end_after(reason) == End::MaybeStored);
        let state = self.state.lock();
        // A leader can hold its lock for days after a part of its work was cut. That part needs no
        // longer protection than it gets from a lock that expires.
        let is_recent = state.cut_at.get().is_some_and(|at| now < at + self.context().settings.ttl());
        let cuts_a_run = state.runs.count > 0 && !state.is_freed_on_purpose;
        let cause = state.cut_by.filter(|_| is_recent).or(cuts_a_run.then_some(Cause::GuardDropped));
        cause.filter(|_| is_stored && !state.is_token_gone)
    }
}
