//! **Work that must finish does not release its locks unfinished.**
//!
//! A runtime that ends drops its tasks, and their guards would release their locks. But a database
//! may still be executing the work's `COMMIT`, so the next holder could read stale data. The locks
//! are therefore left to expire, as after a crash. This includes locks that the work itself has
//! acquired, which is why a thread-local marks the drop.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use super::Hold;
use crate::clock::Moment;
use crate::lock::settings::OnLost;
use crate::telemetry::{Event, ReleaseOutcome};

thread_local! {
    /// Whether this thread is dropping a [`MustFinish`] that has not finished.
    static IS_UNFINISHED: Cell<bool> = const { Cell::new(false) };
}

/// A future whose locks expire instead of being released if it is dropped before it completes.
pub(crate) struct MustFinish<F>(Option<Pin<Box<F>>>);

impl<F: Future> MustFinish<F> {
    pub(crate) fn new(work: F) -> Self {
        Self(Some(Box::pin(work)))
    }
}

impl<F: Future> Future for MustFinish<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(work) = &mut self.0 else { return Poll::Pending };
        let output = ready!(work.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<F> Drop for MustFinish<F> {
    fn drop(&mut self) {
        let _restore = Restore(IS_UNFINISHED.replace(true));
        self.0 = None;
    }
}

/// Resets [`IS_UNFINISHED`] even if a destructor of the work panics.
struct Restore(bool);

impl Drop for Restore {
    fn drop(&mut self) {
        IS_UNFINISHED.set(self.0);
    }
}

impl Hold {
    /// Called when a reference to the lock is dropped. If unfinished work owned that reference, the
    /// lock will expire once the other references are gone too.
    pub(super) fn expire_if_unfinished(&self) {
        if !IS_UNFINISHED.get() {
            return;
        }
        // Work that a drain or a loss has stopped was not meant to finish, and releases its lock.
        let is_stopped =
            self.lease.lost_reason().is_some() && self.context().settings.on_lost() == OnLost::Abort;
        if is_stopped {
            return;
        }
        let was_marked = std::mem::replace(&mut self.state.lock().must_expire, true);
        if !was_marked {
            self.context().metrics.log().of_key(Event::LeftToExpire, self.key());
        }
    }

    /// Whether `hold_at_least` asks for more than the TTL. Only a release extends the key, so such a
    /// lock is released even if its work is unfinished.
    pub(super) fn is_kept_beyond_ttl(&self, now: Moment) -> bool {
        self.state.lock().kept_until.get().is_some_and(|until| until > now + self.context().settings.ttl())
    }

    /// Ends the lock in this process, without a command to the store.
    pub(super) fn end_without_release(&self, now: Moment) {
        self.lease.release();
        self.stop_renewing();
        self.count(ReleaseOutcome::Skipped, self.lease.lost_reason(), now, || None);
        self.claim.leave_to_expire(now);
    }
}
