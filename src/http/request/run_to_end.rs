//! A handler that continues when its client disconnects.

use std::future::Future;
use std::pin::Pin;
use std::ptr;
use std::task::{Context, Poll};

use http::Request;
use http::request::Parts;
use tower::Service;
use tracing::Span;

use super::cancelled::settle_for_outer_layers;
use super::detached::{Detached, HandlerResult, finish};
use super::disconnect::Client;
use super::locks::{RequestLocks, locks_of, stops_on_loss};
use crate::http::options::LayerState;
use crate::lock::{Cause, Cuttable, HeldLock, KeptLock, cut, detach, is_being_cut, poll_slot, runs_under};

/// Runs a handler. If this future is dropped early, the handler moves to a background task and
/// keeps the request's locks. Losing a lock with `OnLost::Abort` still stops the handler.
pub(crate) struct RunToEnd<'a, F: Future<Output: HandlerResult> + Send + 'static> {
    handler: Option<Pin<Box<F>>>,
    locks: AllLocks<'a>,
    client: Client,
    /// Whether the request is part of the work of a lock that it does not share, such as a call of
    /// `with_lock`. The handler must not outlive that lock.
    is_in_other_work: bool,
    /// The request's span. Outer layers such as `TraceLayer` enter it when they poll the request,
    /// but not when they drop it.
    span: Span,
    layer_state: &'a LayerState,
}

/// All locks of the request. If no outer layer holds any, they are borrowed as `own`.
struct AllLocks<'a> {
    own: &'a [KeptLock],
    nested: Vec<HeldLock>,
}

impl AllLocks<'_> {
    fn iter(&self) -> impl Iterator<Item = &HeldLock> + Clone {
        self.own.iter().map(KeptLock::held).chain(&self.nested)
    }
}

impl<'a, F: Future<Output: HandlerResult> + Send + 'static> RunToEnd<'a, F> {
    /// Calls the inner service. `own` contains this layer's locks. It is `None` if the request is
    /// running unlocked during a store outage.
    pub(crate) fn call<S, B>(
        inner: &mut S,
        mut head: Parts,
        body: B,
        own: Option<&'a RequestLocks>,
        layer_state: &'a LayerState,
    ) -> Self
    where
        S: Service<Request<B>, Future = F>,
    {
        let locks = match own {
            Some(own) if !own.is_nested => AllLocks { own: &own.locks, nested: Vec::new() },
            _ => AllLocks { own: &[], nested: locks_of(&head.extensions).cloned().collect() },
        };
        let is_in_other_work = runs_under(|hold| !locks.iter().any(|held| ptr::eq(&**held.hold(), hold)));
        let client = Client::add(&mut head.extensions);
        let handler = Box::pin(inner.call(Request::from_parts(head, body)));
        Self { handler: Some(handler), locks, client, is_in_other_work, span: Span::current(), layer_state }
    }
}

impl<F: Future<Output: HandlerResult> + Send + 'static> Future for RunToEnd<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        poll_slot(&mut self.handler, cx)
    }
}

impl<F: Future<Output: HandlerResult> + Send + 'static> Drop for RunToEnd<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take() else { return };
        if !self.locks.nested.is_empty() {
            settle_for_outer_layers();
        }
        let holds = self.locks.iter().map(HeldLock::hold);
        let metrics = self.layer_state.locker.metrics();
        if let Some(lost) = self.locks.iter().find(|held| held.lost_reason().is_some() && stops_on_loss(held))
        {
            lost.hold().handler_aborted();
            return cut(holds, Cause::Dropped, || drop(handler));
        }
        if self.is_in_other_work || is_being_cut() {
            metrics.handler_cancelled();
            return cut(holds, Cause::Dropped, || drop(handler));
        }
        self.client.disconnected();
        let locks = RequestLocks::detached(holds.clone());
        // Make graceful shutdown wait for this handler. Shutdown already waits for held locks, and
        // with `OnLost::Abort` a handler cannot outlive its lock. Without such a lock, the handler
        // has to be registered with the shutdown task tracker.
        let outlives_locks = !locks.locks.iter().any(|lock| stops_on_loss(lock.held()));
        let task = outlives_locks.then(|| self.layer_state.locker.context.engine.shutdown.tasks.token());
        let has_locks = !locks.locks.is_empty();
        let rest = finish(Cuttable::detached(holds, handler), Detached::new(locks, metrics.clone(), task));
        let has_runtime = detach(self.layer_state.background_handlers.track_future(rest), self.span.clone());
        if has_locks && !has_runtime {
            metrics.handler_cancelled();
        }
    }
}
