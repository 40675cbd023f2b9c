//! Decides whether a request may write, and whether its result says that a write may be in flight.

use std::any::Any;
use std::error::Error;

use http::{HeaderMap, Method, Response};
use percent_encoding::percent_decode;
use tower::BoxError;

use crate::http::options::policy::OnDisconnect;
use crate::http::rejection::Rejection;
use crate::lock::Effect;

/// What a request's method and its layer say about its writes.
#[derive(Clone, Copy)]
pub(super) struct Writes {
    is_safe: bool,
    on_disconnect: OnDisconnect,
}

impl Writes {
    pub(super) fn of(method: &Method, on_disconnect: OnDisconnect) -> Self {
        Self { is_safe: method.is_safe(), on_disconnect }
    }

    /// Whether the handler may write. The method does not matter here, because some `GET` handlers
    /// write, and letting them run to their end costs little.
    pub(super) fn in_handler(self) -> Effect {
        if self.on_disconnect == OnDisconnect::Stop { Effect::Harmless } else { Effect::MayWrite }
    }

    /// Whether the response's body may write. The handler can override the layer's [`OnDisconnect`]
    /// for that body, by putting another one into the response's extensions.
    pub(super) fn in_body_of<B>(self, response: &Response<B>) -> Effect {
        Self { on_disconnect: response.extensions().get().copied().unwrap_or(self.on_disconnect), ..self }
            .declared()
    }

    /// Whether a gRPC timeout in the body's trailers leaves the locks to expire. `of_body` is the
    /// body's effect.
    ///
    /// A body with `OnDisconnect::Stop` writes nothing itself, but a task that writes may feed it,
    /// and report its timeout through it. The trailers are therefore ignored only if the method or
    /// the layer rules out a write too.
    pub(super) fn heed_trailers(self, of_body: Effect) -> bool {
        of_body == Effect::MayWrite || self.declared() == Effect::MayWrite
    }

    /// Whether the request may write, by its method and its layer.
    fn declared(self) -> Effect {
        if self.is_safe { Effect::Harmless } else { self.in_handler() }
    }

    /// Whether `result` reports a timeout that may have dropped a write. A rejection by an inner
    /// lock layer does not count. Its 408 comes before the handler, and after a loss, that layer
    /// has cut its work itself.
    pub(super) fn are_cut_by<B, E: 'static>(self, result: &Result<Response<B>, E>) -> bool {
        let is_timeout = || match result {
            Ok(response) => {
                (matches!(response.status().as_u16(), 408 | 504) || is_grpc_timeout(response.headers()))
                    && response.extensions().get::<Rejection>().is_none()
            }
            Err(error) => is_elapsed(error),
        };
        self.declared() == Effect::MayWrite && is_timeout()
    }
}

/// Whether a service's error is the timeout of tower or tokio, boxed or not.
fn is_elapsed(error: &dyn Any) -> bool {
    fn is<T: Error + 'static>(error: &dyn Any) -> bool {
        error.is::<T>() || error.downcast_ref::<BoxError>().is_some_and(|boxed| boxed.is::<T>())
    }
    is::<tower::timeout::error::Elapsed>(error) || is::<tokio::time::error::Elapsed>(error)
}

/// Whether a response's head or trailers have `DEADLINE_EXCEEDED` or `CANCELLED`. tonic reports the
/// latter for its own timeouts, and if another server resets a call at its deadline.
pub(super) fn is_grpc_timeout(headers: &HeaderMap) -> bool {
    headers
        .get("grpc-status")
        .is_some_and(|status| status == "4" || (status == "1" && !was_never_sent(headers)))
}

/// Whether a `CANCELLED` is tonic's report of a call that hyper gave up before it sent any message, as
/// after the `GOAWAY` of each deployment. Only the text tells that case from a timeout. If hyper changes
/// the text, such a call counts as a timeout again, which is safe.
fn was_never_sent(headers: &HeaderMap) -> bool {
    let message = headers.get("grpc-message");
    message.is_some_and(|message| percent_decode(message.as_bytes()).eq(*b"operation was canceled"))
}
