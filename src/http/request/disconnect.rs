//! Notifies nested lock layers that the client disconnected.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use http::Extensions;

use crate::http::rejection::Rejection;

/// A request extension that tells inner layers whether the client has disconnected. Added by layers
/// with `OnDisconnect::RunToEnd`.
#[derive(Clone)]
pub(crate) struct Client(Arc<State>);

struct State {
    has_left: AtomicBool,
    outer: Option<Client>,
}

impl Client {
    /// Adds a new `Client` to the extensions. If an outer layer already added one, its disconnect
    /// signal propagates to the new `Client`.
    pub(crate) fn add(extensions: &mut Extensions) -> Self {
        let client = Self(Arc::new(State { has_left: false.into(), outer: extensions.get().cloned() }));
        extensions.insert(client.clone());
        client
    }

    pub(crate) fn disconnected(&self) {
        self.0.has_left.store(true, Ordering::Release);
    }

    fn has_left(&self) -> bool {
        self.0.has_left.load(Ordering::Acquire) || self.0.outer.as_ref().is_some_and(Self::has_left)
    }
}

/// Awaits `work`, a step before the handler starts, and fails if the [`Client`] in `extensions`
/// disconnects. If `extensions` is `None`, disconnects are ignored.
///
/// This future needs no waker for the disconnect. When the client disconnects, the outer `RunToEnd`
/// layer moves the request to a new task, and that task's first poll reaches this future.
pub(crate) fn while_connected<F: Future + Unpin>(
    extensions: Option<&Extensions>,
    mut work: F,
) -> impl Future<Output = Result<F::Output, Rejection>> + use<F> {
    let client = extensions.and_then(|extensions| extensions.get::<Client>()).cloned();
    poll_fn(move |cx| match &client {
        Some(client) if client.has_left() => Poll::Ready(Err(Rejection::Disconnected)),
        _ => Pin::new(&mut work).poll(cx).map(Ok),
    })
}
