//! Notifies nested lock layers that the client disconnected.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use http::Extensions;

use super::locks::locks_of;
use crate::http::rejection::Rejection;
use crate::lock::Scope;

/// The scope of an outer layer's handler that runs without a lock, because the store is down. Inner
/// layers normally learn of a disconnect from a flag on an outer lock. Without such a lock, they
/// check whether this scope is detached.
#[derive(Clone)]
pub(super) struct UnguardedHandler(pub(super) Arc<Scope>);

fn has_client_left(extensions: &Extensions) -> bool {
    locks_of(extensions).any(|held| held.hold().has_client_left())
        || extensions.get().is_some_and(|UnguardedHandler(scope)| scope.is_detached())
}

/// Awaits `work` before the handler starts, and fails if an outer layer, whose locks are in
/// `extensions`, has seen the client disconnect. If `extensions` is `None`, disconnects are ignored.
///
/// This future needs no waker for the disconnect. When the client disconnects, the outer `RunToEnd`
/// layer moves the request to a new task, and that task's first poll reaches this future.
pub(crate) fn while_connected<F: Future + Unpin>(
    extensions: Option<&Extensions>,
    mut work: F,
) -> impl Future<Output = Result<F::Output, Rejection>> {
    poll_fn(move |cx| {
        if extensions.is_some_and(has_client_left) {
            return Poll::Ready(Err(Rejection::Disconnected));
        }
        Pin::new(&mut work).poll(cx).map(Ok)
    })
}
