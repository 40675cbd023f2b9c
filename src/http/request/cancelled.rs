//! Runs a handler with `OnDisconnect::Stop`, and counts it if a disconnect or an outer timeout cancels
//! it.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::locks::RequestLocks;
use crate::lock::{Cause, cut, drop_without_cut, is_being_cut, is_being_stopped, poll_slot};

thread_local! {
    /// Whether an inner lock layer has already dealt with the handler being dropped. Outer layers
    /// check this flag, so that one cancellation is not counted twice.
    ///
    /// Nested layers are dropped together on one thread, so a thread-local is enough. A request
    /// extension would cost every request an allocation.
    static IS_SETTLED: Cell<bool> = const { Cell::new(false) };
}

/// Prevents outer layers from counting the handler as cancelled. An inner `RunToEnd` layer calls
/// this when dropped, because it either keeps the handler running or counts the cancellation
/// itself.
pub(super) fn settle_for_outer_layers() {
    IS_SETTLED.set(true);
}

/// Runs a handler, and reports a cancellation if the handler is dropped before it completes.
pub(super) struct Cancellable<'a, F> {
    handler: Option<Pin<Box<F>>>,
    locks: &'a RequestLocks,
}

impl<'a, F> Cancellable<'a, F> {
    /// Boxes the handler, so that a large handler does not enlarge the request's future.
    pub(super) fn new(handler: F, locks: &'a RequestLocks) -> Self {
        Self { handler: Some(Box::pin(handler)), locks }
    }
}

impl<F: Future> Future for Cancellable<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        poll_slot(&mut self.handler, cx)
    }
}

impl<F> Drop for Cancellable<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take() else { return };
        let was_settled = IS_SETTLED.replace(false);
        // The application has chosen that a disconnect frees the locks. Any other stop cuts the handler.
        if self.locks.stopped_by().is_some() || is_being_cut() {
            cut(self.locks.holds(), Cause::Dropped, || drop(handler));
        } else {
            drop_without_cut(self.locks.holds(), || drop(handler));
        }
        let is_settled = IS_SETTLED.replace(was_settled || self.locks.is_nested);
        // Skip the count if an inner layer has dealt with this handler, or if the cause is a lost
        // lock. A separate metric counts handlers stopped by a lost lock.
        if is_settled || is_being_stopped() {
            return;
        }
        if let Some(lock) = self.locks.locks.first() {
            lock.hold().context().metrics.handler_cancelled();
        }
    }
}
