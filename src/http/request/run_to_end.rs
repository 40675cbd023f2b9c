//! A handler that continues when its client disconnects.

use std::any::type_name;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use http::request::Parts;
use http::{Request, Version};
use tokio::runtime::Handle;
use tower::Service;
use tracing::{Instrument, Span};

use super::cancelled::{poll_handler, settle_for_outer_layers};
use super::detached::{Detached, HandlerResult, finish};
use super::disconnect::Client;
use super::locks::{RequestLocks, locks_of, stops_on_loss};
use crate::http::body::open_body::OpenBody;
use crate::http::options::LayerState;
use crate::lock::{HeldLock, KeptLock, Locks, MustFinish};

/// Runs a handler. If this future is dropped early, the handler moves to a background task and
/// keeps the request's locks. Losing a lock with `OnLost::Abort` still stops the handler.
pub(crate) struct RunToEnd<'a, F: Future<Output: HandlerResult> + Send + 'static> {
    handler: Option<Pin<Box<F>>>,
    locks: AllLocks<'a>,
    client: Client,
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
    fn iter(&self) -> impl Iterator<Item = &HeldLock> {
        self.own.iter().map(KeptLock::held).chain(&self.nested)
    }
}

impl<'a, F: Future<Output: HandlerResult> + Send + 'static> RunToEnd<'a, F> {
    /// Calls the inner service. `own` contains this layer's locks. It is `None` if the request is
    /// running unlocked during a store outage.
    pub(crate) fn call<S, B: 'static>(
        inner: &mut S,
        mut head: Parts,
        body: B,
        own: Option<&'a RequestLocks>,
        layer_state: &'a LayerState,
    ) -> Self
    where
        S: Service<Request<B>, Future = F>,
    {
        if !OpenBody::supports::<B>() && may_end_early_without_error(&head) {
            warn_of_unchecked_body(type_name::<B>(), layer_state);
        }
        let locks = match own {
            Some(own) if !own.is_nested => AllLocks { own: &own.locks, nested: Vec::new() },
            _ => AllLocks { own: &[], nested: locks_of(&head.extensions).cloned().collect() },
        };
        let client = Client::add(&mut head.extensions);
        let handler = Box::pin(inner.call(Request::from_parts(head, body)));
        Self { handler: Some(handler), locks, client, span: Span::current(), layer_state }
    }
}

impl<F: Future<Output: HandlerResult> + Send + 'static> Future for RunToEnd<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        poll_handler(&mut self.handler, cx)
    }
}

impl<F: Future<Output: HandlerResult> + Send + 'static> Drop for RunToEnd<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take() else { return };
        if !self.locks.nested.is_empty() {
            settle_for_outer_layers();
        }
        let mut references = Locks::new();
        for held in self.locks.iter() {
            if held.lost_reason().is_some() && stops_on_loss(held) {
                return held.hold().handler_aborted();
            }
            // Take a guard, so that the lock is not released until the handler finishes. Do this
            // even if the lock was reported lost: our owner token may still be in the store, where
            // it keeps other handlers out.
            references.extend(held.hold().add_reference());
        }
        self.client.disconnected();
        // Make graceful shutdown wait for this handler. Shutdown already waits for held locks, and
        // with `OnLost::Abort` a handler cannot outlive its lock. Without such a lock, the handler
        // has to be registered with the shutdown task tracker.
        let outlives_locks = !references.iter().any(|reference| stops_on_loss(reference.held()));
        let task = outlives_locks.then(|| self.layer_state.locker.context.engine.shutdown.tasks.token());
        let locks = RequestLocks { locks: references, is_own: false, is_nested: false, has_timeout: false };
        let detached = Detached::new(locks, self.layer_state.locker.metrics().clone(), task);
        // If the runtime is ending or gone, this future is dropped, and the locks expire.
        let finish = MustFinish::new(finish(handler, detached)).instrument(self.span.clone());
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(self.layer_state.background_handlers.track_future(finish));
        } else if let Some(held) = self.locks.iter().next() {
            held.hold().context().metrics.handler_cancelled();
        }
    }
}

/// Whether the request can be an upload that needs the layer's check. Over HTTP/1, the server itself
/// fails the body after a disconnect.
#[inline]
fn may_end_early_without_error(head: &Parts) -> bool {
    head.version >= Version::HTTP_2 && !head.method.is_safe()
}

fn warn_of_unchecked_body(body_type: &str, layer_state: &LayerState) {
    let has_warned = layer_state.has_warned_of_body.swap(true, Ordering::Relaxed);
    if !has_warned {
        tracing::warn!(
            lock = layer_state.locker.metrics().name(),
            body_type,
            "request body cannot be checked: with OnDisconnect::RunToEnd, a handler can save a part of a \
             cancelled upload. Add `.map_request(|request: Request<_>| request.map(RequestBody::new))` \
             directly before the LockLayer"
        );
    }
}
