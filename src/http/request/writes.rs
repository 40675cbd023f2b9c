//! Decides whether a request may write, and whether its result says that a write may be in flight.

use std::any::Any;

use http::{HeaderMap, Method, Response};
use percent_encoding::percent_decode;
use tower::BoxError;
use tower::timeout::error::Elapsed;

use crate::http::options::policy::OnDisconnect;
use crate::http::rejection::Rejection;
use crate::lock::Effect;

/// The message of the `CANCELLED` that tonic gives for its own timeouts.
const TONIC_TIMEOUT: &[u8] = b"Timeout expired";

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

    /// A handler is protected even with a safe method, because some `GET` handlers write.
    pub(super) fn in_handler(self) -> Effect {
        if self.on_disconnect == OnDisconnect::Stop { Effect::Harmless } else { Effect::MayWrite }
    }

    /// The handler can choose another [`OnDisconnect`] for the body of its response.
    pub(super) fn in_body_of<B>(self, response: &Response<B>) -> Effect {
        Self { on_disconnect: response.extensions().get().copied().unwrap_or(self.on_disconnect), ..self }
            .declared()
    }

    fn declared(self) -> Effect {
        if self.is_safe { Effect::Harmless } else { self.in_handler() }
    }

    /// Whether a timeout inside the lock may have dropped a write. The crate's own rejections come before any
    /// work.
    pub(super) fn are_cut_by<B, E: 'static>(self, result: &Result<Response<B>, E>) -> bool {
        let is_timeout = || match result {
            Ok(response) => {
                (matches!(response.status().as_u16(), 408 | 504) || is_grpc_timeout(response.headers()))
                    && response.extensions().get::<Rejection>().is_none()
            }
            Err(error) => {
                (error as &dyn Any).downcast_ref::<BoxError>().is_some_and(|error| error.is::<Elapsed>())
            }
        };
        self.declared() == Effect::MayWrite && is_timeout()
    }
}

/// Whether a response's head or trailers have `DEADLINE_EXCEEDED`, or the status of a timeout of tonic.
pub(super) fn is_grpc_timeout(headers: &HeaderMap) -> bool {
    let message = || headers.get("grpc-message").map(|message| percent_decode(message.as_bytes()));
    match headers.get("grpc-status").map(|status| status.as_bytes()) {
        Some(b"4") => true,
        Some(b"1") => message().is_some_and(|message| message.eq(TONIC_TIMEOUT.iter().copied())),
        _ => false,
    }
}
