//! Finishes the step of a response stream that is dropped while it produces a frame.
//!
//! The response to a method that is not safe can write, as a stream that commits each item does. Such
//! a step is work like a handler: it must not be dropped just because the client has left.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::{Body, Frame};
use tokio::time::timeout;
use tracing::Span;

use super::locks::{RequestLocks, stops_on_loss};
use crate::http::options::policy::OnDisconnect;
use crate::lock::{Cause, Cuttable, HeldLock, KeptLock, cut, detach, drop_without_cut, is_being_cut};

/// The inner body of a locked response.
pub(super) struct Steps<B> {
    /// Boxed, because this struct is moved after the body has been pinned and polled. `None` only
    /// during the drop.
    body: Option<Pin<Box<B>>>,
    /// `None` if the method is safe, so that the stream can be dropped at any time.
    on_disconnect: Option<OnDisconnect>,
    /// What the drop needs. Set when the body first waits, which most bodies never do.
    pending: Option<Box<Pending>>,
    /// [`finish_step`]. Neither `Drop` nor the public `Body` implementation has its bounds.
    finish: fn(Pin<Box<B>>, RequestLocks, Span),
    is_waiting: bool,
}

struct Pending {
    locks: Vec<HeldLock>,
    span: Span,
}

impl<B> Steps<B> {
    /// Whether the body may write, and is in the middle of a step.
    pub(super) fn is_in_step(&self) -> bool {
        self.is_waiting && self.on_disconnect.is_some()
    }

    /// Whether a step that waits continues after the drop, with the locks.
    pub(super) fn outlives_drop(&self) -> bool {
        self.on_disconnect == Some(OnDisconnect::RunToEnd)
    }
}

impl<B: Body> Steps<B> {
    pub(super) fn new(body: B, on_disconnect: Option<OnDisconnect>) -> Self
    where
        B: Send + 'static,
    {
        let body = Some(Box::pin(body));
        Self { body, on_disconnect, pending: None, finish: finish_step, is_waiting: false }
    }

    #[expect(clippy::type_complexity, reason = "the result of `Body::poll_frame`")]
    pub(super) fn poll_frame(
        &mut self,
        locks: &RequestLocks,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        // A body that panics is not waiting, so this flag is cleared first.
        self.is_waiting = false;
        let polled = body.as_mut().poll_frame(cx);
        self.is_waiting = polled.is_pending();
        if self.is_waiting {
            self.pending.get_or_insert_with(|| {
                let locks = locks.locks.iter().map(KeptLock::held).cloned().collect();
                Box::new(Pending { locks, span: Span::current() })
            });
        }
        polled
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}

impl<B> Drop for Steps<B> {
    fn drop(&mut self) {
        let Some(pending) = self.pending.take().filter(|_| self.is_waiting) else { return };
        let (Some(body), Pending { locks, span }) = (self.body.take(), *pending) else { return };
        let holds = locks.iter().map(HeldLock::hold);
        let is_stopped = |held: &HeldLock| stops_on_loss(held) && held.lost_reason().is_some();
        if self.is_in_step() && (is_being_cut() || locks.iter().any(is_stopped)) {
            cut(holds, Cause::Dropped, || drop(body));
        } else if self.outlives_drop() {
            (self.finish)(body, RequestLocks::detached(holds), span);
        } else {
            drop_without_cut(holds, || drop(body));
        }
    }
}

fn finish_step<B: Body + Send + 'static>(mut body: Pin<Box<B>>, locks: RequestLocks, span: Span) {
    let step = poll_fn(move |cx| body.as_mut().poll_frame(cx).map(drop));
    let step = Box::pin(Cuttable::detached(locks.holds(), step));
    detach(finish(step, locks), span);
}

/// Do not reorder the parameters. If the runtime ends before the first poll, they are dropped in the
/// order of their declaration, and the step must be dropped before its locks.
async fn finish(step: impl Future + Unpin, locks: RequestLocks) {
    // A stream that only waits for an event would keep its locks until `max_hold`.
    let limit = locks.locks.iter().map(|lock| lock.held().settings().ttl()).min().unwrap_or_default();
    let mut step = Box::pin(locks.run(step));
    if timeout(limit, &mut step).await.is_err() {
        cut(locks.holds(), Cause::SlowStep, || drop(step));
    }
}
