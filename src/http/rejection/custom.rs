//! [`IntoErrorResponse`]: custom responses for rejected requests.
//!
//! `reject_with` replaces default responses as they pass back through the layer, so it also covers
//! rejections from extractors and handlers.

use bytes::Bytes;
use http::Response;
use http_body::Body;
use http_body_util::BodyExt;
use tower::BoxError;

use super::Rejection;
use crate::http::BoxBody;
use crate::key::KeyError;

/// A value that can be sent as an error response, returned by a failing key function or by the
/// [`reject_with`](crate::LockLayer::reject_with) callback.
///
/// Implemented for [`http::Response`], [`Rejection`] and [`KeyError`], and with the `axum` feature
/// for every `IntoResponse` type. The trait cannot be implemented directly.
///
/// `Bytes` is not a body, so convert a `Response<Bytes>` with `.map(http_body_util::Full::new)`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent to the client as an error",
    note = "use a type that implements axum's `IntoResponse`, an `http::Response`, a `Rejection` or a `KeyError`",
    note = "`Bytes` is not a body: for a `Response<Bytes>`, write `response.map(http_body_util::Full::new)`",
    note = "for a status of tonic, write `status.into_http::<tonic::body::Body>()`"
)]
pub trait IntoErrorResponse: 'static {
    #[doc(hidden)]
    fn into_refusal(self) -> Refusal;
}

/// Why the handler does not run.
#[derive(Debug)]
#[allow(unreachable_pub, reason = "it seals the public traits whose methods name it")]
pub enum Refusal {
    /// A built-in rejection. The layer records it in the metrics and builds the response.
    Layer(Rejection),
    /// The client gets this response unchanged.
    Application(Box<Response<BoxBody>>),
}

impl From<Rejection> for Refusal {
    fn from(rejection: Rejection) -> Self {
        Self::Layer(rejection)
    }
}

impl From<KeyError> for Refusal {
    fn from(error: KeyError) -> Self {
        Self::Layer(error.into())
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> From<Response<B>> for Refusal {
    fn from(response: Response<B>) -> Self {
        Self::Application(Box::new(response.map(|body| body.map_err(Into::into).boxed_unsync())))
    }
}

#[cfg(not(feature = "axum"))]
#[diagnostic::do_not_recommend]
impl<T: Into<Refusal> + 'static> IntoErrorResponse for T {
    fn into_refusal(self) -> Refusal {
        self.into()
    }
}

#[cfg(feature = "axum")]
#[diagnostic::do_not_recommend]
impl<T: ::axum::response::IntoResponse + 'static> IntoErrorResponse for T {
    fn into_refusal(self) -> Refusal {
        macro_rules! return_if {
            ($error:ty) => {
                if let Some(error) = (&self as &dyn std::any::Any).downcast_ref::<$error>() {
                    return Refusal::Layer(error.clone().into());
                }
            };
        }
        return_if!(Rejection);
        super::errors::for_each_error!(return_if);
        self.into_response().into()
    }
}
