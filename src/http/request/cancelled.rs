//! Counts a handler that is dropped with its request, as by a disconnect or an outer timeout.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;

use super::locks::RequestLocks;
use crate::error::LostReason;
use crate::lock::Work;

thread_local! {
    /// Whether an inner lock layer has already counted or detached the handler that is being
    /// dropped. Outer layers check this flag, so that one cancellation is not counted twice.
    ///
    /// Nested layers are dropped together on one thread, so a thread-local is enough. A request
    /// extension would cost every request an allocation.
    static IS_SETTLED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a handler, and reports if the request is dropped before the handler has ended.
pub(super) struct Cancellable<'a, F> {
    /// `None` only during the drop.
    handler: Option<Work<F>>,
    locks: &'a RequestLocks,
}

impl<'a, F> Cancellable<'a, F> {
    pub(super) fn new(handler: Work<F>, locks: &'a RequestLocks) -> Self {
        Self { handler: Some(handler), locks }
    }
}

impl<F: Future + Unpin> Future for Cancellable<'_, F> {
    type Output = Result<F::Output, LostReason>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.handler.as_mut().map_or(Poll::Pending, |handler| handler.poll_unpin(cx))
    }
}

impl<F> Drop for Cancellable<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take_if(|handler| handler.get().is_some()) else { return };
        let RequestLocks { locks, scope, is_own, is_nested, .. } = self.locks;
        // Tell inner layers that the client has left, so that they acquire no further lock. A lock
        // that this layer only shares is not marked: it belongs to an outer handler, which may have
        // dropped this inner request while its own client still waits.
        if let Some(lock) = locks.first().filter(|_| *is_own) {
            lock.hold().client_left();
        }
        // Dropping the handler also drops any inner layer, which then sets the flag. Afterwards, set the
        // flag for an outer layer if there is one, and otherwise restore its earlier value.
        let was_settled = IS_SETTLED.replace(false);
        drop(handler);
        let is_settled = IS_SETTLED.replace(was_settled || *is_nested);
        if scope.is_detached() {
            return;
        }
        match scope.lost_lock() {
            Some(lost) => lost.handler_aborted(),
            None if is_settled => {}
            None => scope.metrics().handler_cancelled(),
        }
    }
}
