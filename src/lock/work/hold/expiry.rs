//! **Work that is cut leaves its locks to expire,** as after a crash.
//!
//! Work is *cut* if its future is dropped while it waits. A database may still be executing what the
//! work has sent, such as a `COMMIT`, so the next holder could read stale data. The work's keys
//! therefore stay in the store until their TTL ends, without renewal.
//!
//! `Work` decides when work is cut, and marks its locks. The mark takes effect when a lock's last
//! reference is dropped.

use std::future::pending;

use tokio::runtime::Handle;

use super::cause::Cause;
use super::{Hold, Reference};
use crate::clock::{Moment, OptionalMoment};
use crate::telemetry::{Details, Event};

impl Reference {
    /// Lets the places among the `locks` of one call or layer end like its ordinary keys, if it has any.
    ///
    /// Such a place can keep other work away from the call's write, as a booking's place keeps out an
    /// import that locks all places. That import would start during the write if a cut freed the place.
    pub(crate) fn end_together(locks: &[Self]) {
        if locks.len() > 1 && locks.iter().any(|lock| !lock.hold().is_only_a_limit()) {
            for lock in locks {
                lock.hold().lock().usage.is_only_a_limit = false;
            }
        }
    }
}

impl Hold {
    /// Notes that work under this lock was cut, so that the lock is left to expire instead of
    /// released. A place that is only a limit ignores the [routine causes](Cause::spares_limits).
    pub(crate) fn mark_cut(&self, cause: Cause) {
        let now = self.now();
        let uses = &mut self.lock().usage;
        if !(uses.is_only_a_limit && cause.spares_limits()) {
            (uses.cut_by, uses.cut_at) = (Some(cause), OptionalMoment::of(now));
        }
    }

    /// Called for `LockGuard::release`, with which the application asks to free the lock. That
    /// overrides a cut by the application itself: a `HeldLock::run` that it has dropped, or that is
    /// still running.
    ///
    /// A cut by a loss stays. The usual code calls `run` and then `release` whatever the result, so
    /// that release does not show that no write is in flight.
    pub(crate) fn free_on_purpose(&self) {
        let uses = &mut self.lock().usage;
        uses.is_freed_on_purpose = true;
        uses.cut_by.take_if(|cause| *cause == Cause::Dropped);
    }

    /// Counts work that may write, from its first wait until [`end_write`](Self::end_write). If a
    /// drain ends the lock of a parked stream, this count tells it whether to release the lock or
    /// leave it to expire.
    pub(crate) fn begin_write(&self) {
        self.lock().usage.writers += 1;
    }

    pub(crate) fn end_write(&self) {
        self.lock().usage.writers -= 1;
    }

    /// Marks the lock as cut if the runtime is shutting down, and returns whether it is.
    ///
    /// Called when the last reference is a handle that work has moved into a task. That task may
    /// have finished, or an ending runtime may have dropped it in the middle of a write. tokio has
    /// no call that tells these apart, but an ending runtime cancels a new task immediately.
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
        // This can run twice for a parked stream: when a drain ends its lock, and when the stream
        // is dropped. Log only once.
        let is_first = !std::mem::replace(&mut self.lock().usage.is_expiring, true);
        if is_first {
            let details = Details { reason: Some(&cause), ..Details::of(self.key()) };
            self.metrics().log().write(Event::LeftToExpire, details);
        }
        self.expire(now)
    }

    /// Returns why the lock must be left to expire, or `None` if it can be released.
    fn cause_of_expiry(&self, now: Moment) -> Option<Cause> {
        if !self.may_be_stored() {
            return None;
        }
        let uses = &self.lock().usage;
        // A cut counts for only one TTL, which is as long as an expiring lock would protect the
        // write. Otherwise a leader that timed out one step days ago could never release its lock.
        let is_recent = uses.cut_at.get().is_some_and(|at| now < at + self.context().settings.ttl());
        let cuts_a_run = uses.runs > 0 && !uses.is_freed_on_purpose;
        uses.cut_by.filter(|_| is_recent).or(cuts_a_run.then_some(Cause::GuardDropped))
    }
}
