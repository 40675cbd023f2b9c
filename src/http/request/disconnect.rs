//! Tells the layers inside of a handler that its client has disconnected.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use http::Extensions;
use tokio_util::sync::CancellationToken;

use crate::http::rejection::Rejection;

/// In the extensions of a request whose handler continues without its client. Cancelled when the client disconnects.
#[derive(Clone, Default)]
pub(crate) struct Client(CancellationToken);

impl Client {
    /// Adds the client of a layer. It has also disconnected if that of an outer layer has.
    pub(crate) fn add(extensions: &mut Extensions) -> Self {
        let client = extensions.get().map(|Self(outer)| Self(outer.child_token())).unwrap_or_default();
        extensions.insert(client.clone());
        client
    }

    pub(crate) fn disconnected(&self) {
        self.0.cancel();
    }
}

/// Runs `work`, which precedes the handler. Fails if the client of an outer layer has disconnected.
///
/// It needs no waker: a handler that continues without its client is polled at once.
pub(crate) fn while_connected<F: Future + Unpin>(
    extensions: Option<&Extensions>,
    mut work: F,
) -> impl Future<Output = Result<F::Output, Rejection>> + use<F> {
    let client = extensions.and_then(|extensions| extensions.get::<Client>()).cloned();
    poll_fn(move |cx| match &client {
        Some(Client(client)) if client.is_cancelled() => Poll::Ready(Err(Rejection::Disconnected)),
        _ => Pin::new(&mut work).poll(cx).map(Ok),
    })
}
