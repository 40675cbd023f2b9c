//! **Work runs to its end if its caller leaves.** The caller polls the work, so that nothing is
//! spawned in the usual case. If the caller is dropped, the work moves to a task.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::runtime::Handle;
use tracing::{Instrument, Span};

use super::cut::{Cause, Cuttable, cut, is_being_cut};
use super::held_lock::HeldLock;
use super::work::runs_under;
use crate::lock::settings::OnLost;

/// Spawns the rest of some work whose caller has left. Returns `false` if there is no runtime. `rest`
/// is then dropped, as it is by a runtime that is ending.
pub(crate) fn detach(rest: impl Future<Output = ()> + Send + 'static, span: Span) -> bool {
    Handle::try_current().map(|runtime| runtime.spawn(rest.instrument(span))).is_ok()
}

/// Polls the work in `slot`. The slot is empty after the work has returned or panicked.
pub(crate) fn poll_slot<F: Future>(slot: &mut Option<Pin<Box<F>>>, cx: &mut Context<'_>) -> Poll<F::Output> {
    let Some(mut work) = slot.take() else { return Poll::Pending };
    let polled = work.as_mut().poll(cx);
    if polled.is_pending() {
        *slot = Some(work);
    }
    polled
}

/// The work of `with_lock`. If this future is dropped while the work waits, the work continues in a
/// task, which keeps the lock.
pub(super) struct ToEnd<'a, F: Future + Send + 'static> {
    work: Option<Pin<Box<F>>>,
    held: &'a HeldLock,
    /// The caller's span, once the work has begun. A span is entered for a poll, but not for a drop.
    span: Option<Span>,
    /// Whether the call is part of another lock's work, which it must not outlive.
    is_nested: bool,
}

impl<'a, F: Future + Send + 'static> ToEnd<'a, F> {
    pub(super) fn new(held: &'a HeldLock, work: Pin<Box<F>>) -> Self {
        Self { work: Some(work), held, span: None, is_nested: runs_under(|_| true) }
    }
}

impl<F: Future + Send + 'static> Future for ToEnd<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = poll_slot(&mut self.work, cx);
        if polled.is_pending() {
            self.span.get_or_insert_with(Span::current);
        }
        polled
    }
}

impl<F: Future + Send + 'static> Drop for ToEnd<'_, F> {
    fn drop(&mut self) {
        let (Some(work), Some(span)) = (self.work.take(), self.span.take()) else { return };
        let hold = self.held.hold();
        let stops_on_loss = self.held.settings().on_lost() == OnLost::Abort;
        let is_stopped = stops_on_loss && self.held.lost_reason().is_some();
        if is_stopped || self.is_nested || is_being_cut() {
            return cut([hold].into_iter(), Cause::Dropped, || drop(work));
        }
        // A drain waits for held locks. With `Notify`, the work can outlive its lock.
        let delays_drain = (!stops_on_loss).then(|| hold.context().engine.shutdown.tasks.token());
        // A tuple drops its fields in order: the work before its lock.
        let parts = (self.held.guarded(Cuttable::detached([hold], work)), hold.add_reference(), delays_drain);
        detach(finish(parts), span);
    }
}

async fn finish(parts: (impl Future, impl Sized, impl Sized)) {
    let (work, _lock, _delays_drain) = parts;
    work.await;
}
