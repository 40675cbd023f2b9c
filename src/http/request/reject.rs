//! Makes the response to a request that is refused: the default one, or the application's.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Response};
use http_body::{Body, SizeHint};

use super::response_body::LockedBody;
use crate::http::BoxBody;
use crate::http::options::Config;
use crate::http::rejection::Rejection;
use crate::http::rejection::custom::Refusal;

/// The protocol of the client, which is read before the request is passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Grpc,
}

impl Protocol {
    pub(crate) fn of(head: &Parts) -> Self {
        let content_type = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
        // gRPC uses no other method. A cache would store the 200 of a refused `GET`.
        let is_grpc = head.method == Method::POST && content_type.starts_with(b"application/grpc");
        if is_grpc { Self::Grpc } else { Self::Http }
    }
}

/// In the extensions of a response that the application has not made, with the status that it had.
#[derive(Clone, Copy, PartialEq)]
struct DefaultResponse(u16);

/// The default response, with the rejection in its extensions.
pub(crate) fn respond(rejection: Rejection, protocol: Protocol) -> Response<Bytes> {
    let mut response = match protocol {
        Protocol::Http => rejection.to_response(),
        Protocol::Grpc => rejection.to_grpc_response(),
    };
    let mark = DefaultResponse(response.status().as_u16());
    response.extensions_mut().insert(mark);
    response.extensions_mut().insert(rejection);
    response
}

impl Config {
    /// Counts a rejection of this layer, and answers it.
    #[cold]
    pub(crate) fn reject<B>(
        &self,
        rejection: Rejection,
        protocol: Protocol,
        is_head: bool,
    ) -> Response<LockedBody<B>> {
        if let Some(status) = rejection.status_label() {
            self.locker.metrics().rejected(status);
        }
        let response = match &self.on_rejection {
            Some(on_rejection) => {
                let mut response = on_rejection(&rejection);
                self.warn_of_success(&response, protocol, "on_rejection");
                response.extensions_mut().insert(rejection);
                response
            }
            None => respond(rejection, protocol),
        };
        response.map(|body| complete(body, is_head))
    }

    /// Answers a request for which the key function has no keys.
    pub(crate) fn refuse<B>(&self, refusal: Refusal, head: &Parts) -> Response<LockedBody<B>> {
        match refusal {
            Refusal::Layer(rejection) => {
                self.reject(rejection, Protocol::of(head), head.method == Method::HEAD)
            }
            Refusal::Application(response) => self.pass_on(*response, head, "the key function"),
        }
    }

    /// Replaces the default response to a rejection with that of `reject_with`. The rejection may
    /// come from this layer, an inner one, an extractor or the handler.
    pub(crate) fn replace_default<B>(
        &self,
        default: Response<LockedBody<B>>,
        head: &Parts,
    ) -> Response<LockedBody<B>> {
        let is_default = default.extensions().get() == Some(&DefaultResponse(default.status().as_u16()));
        let rejection = default.extensions().get::<Rejection>().filter(|_| is_default);
        let (Some(reject_with), Some(rejection)) = (&self.reject_with, rejection) else { return default };
        let mut response = match reject_with(rejection.clone(), head) {
            Refusal::Application(response) => self.pass_on(*response, head, "reject_with"),
            Refusal::Layer(rejection) => {
                respond(rejection, Protocol::of(head)).map(|body| complete(body, head.method == Method::HEAD))
            }
        };
        // `Retry-After`, `Cache-Control`, and what inner layers have added.
        let (default, _) = default.into_parts();
        for name in default.headers.keys().filter(|name| !describes_content(name)) {
            if !response.headers().contains_key(name) {
                for value in default.headers.get_all(name) {
                    response.headers_mut().append(name, value.clone());
                }
            }
        }
        let own = std::mem::replace(response.extensions_mut(), default.extensions);
        response.extensions_mut().extend(own);
        response.extensions_mut().remove::<DefaultResponse>();
        response
    }

    fn pass_on<B>(
        &self,
        response: Response<BoxBody>,
        head: &Parts,
        made_by: &str,
    ) -> Response<LockedBody<B>> {
        self.warn_of_success(&response, Protocol::of(head), made_by);
        response.map(|body| match head.method {
            Method::HEAD => LockedBody::omitted(body.size_hint()),
            _ => LockedBody::boxed(body),
        })
    }

    fn warn_of_success<B>(&self, response: &Response<B>, protocol: Protocol, made_by: &str) {
        // gRPC sends its errors with 200.
        if response.status() == 200
            && protocol == Protocol::Http
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                lock = self.locker.metrics().name(),
                made_by,
                "refused request answered with 200: set a status, such as rejection.status()"
            );
        }
    }
}

fn complete<B>(body: Bytes, is_head: bool) -> LockedBody<B> {
    if is_head {
        LockedBody::omitted(SizeHint::with_exact(body.len() as u64))
    } else {
        LockedBody::complete(body)
    }
}

fn describes_content(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "content-type"
            | "content-length"
            | "content-encoding"
            | "transfer-encoding"
            | "etag"
            | "grpc-status"
            | "grpc-message"
    )
}
