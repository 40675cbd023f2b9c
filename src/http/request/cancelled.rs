//! Counts handlers that are cancelled by a client disconnect or an outer timeout.
//!
//! Cancellation is risky because it releases the lock while a database may still be executing the
//! handler's commands.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::locks::RequestLocks;
use crate::lock::is_being_stopped;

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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    Count,
    CountAndWarn,
}

/// Runs a handler, and reports a cancellation if the handler is dropped before it completes.
pub(super) struct Cancellable<'a, F> {
    handler: Option<Pin<Box<F>>>,
    locks: &'a RequestLocks,
    report: Report,
}

impl<'a, F> Cancellable<'a, F> {
    /// Boxes the handler, so that a large handler does not enlarge the request's future.
    pub(super) fn new(handler: F, locks: &'a RequestLocks, report: Report) -> Self {
        Self { handler: Some(Box::pin(handler)), locks, report }
    }
}

impl<F: Future> Future for Cancellable<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        poll_handler(&mut self.handler, cx)
    }
}

/// Polls the handler in `slot`. The slot is empty after the handler has returned or panicked.
pub(super) fn poll_handler<F: Future>(
    slot: &mut Option<Pin<Box<F>>>,
    cx: &mut Context<'_>,
) -> Poll<F::Output> {
    let Some(mut handler) = slot.take() else { return Poll::Pending };
    let polled = handler.as_mut().poll(cx);
    if polled.is_pending() {
        *slot = Some(handler);
    }
    polled
}

impl<F> Drop for Cancellable<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take() else { return };
        let was_settled = IS_SETTLED.replace(false);
        drop(handler);
        let is_settled = IS_SETTLED.replace(was_settled || self.locks.is_nested);
        // Skip the count if an inner layer has dealt with this handler, or if the cause is a lost
        // lock. A separate metric counts handlers stopped by a lost lock.
        if is_settled || is_being_stopped() {
            return;
        }
        let Some(lock) = self.locks.locks.first() else { return };
        let context = lock.hold().context();
        context.metrics.handler_cancelled();
        if self.report == Report::CountAndWarn {
            context.engine.names.warn_of_cancelled_handler(context.metrics.log(), lock.held().key());
        }
    }
}
