//! [`TakenBody`].

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, SizeHint};
use tower::BoxError;

use crate::http::{BoxBody, NextFrame};

/// A body that the layer has taken out of its request, in order to wrap it. axum's body is a box
/// already, and a second box would cost every request an allocation for each wrapper.
pub(super) enum TakenBody {
    #[cfg(feature = "axum")]
    Axum(::axum::body::Body),
    Boxed(BoxBody),
}

impl TakenBody {
    pub(super) fn into_boxed(self) -> BoxBody {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(_) => BoxBody::new(self),
            Self::Boxed(body) => body,
        }
    }
}

impl Default for TakenBody {
    fn default() -> Self {
        Self::Boxed(BoxBody::default())
    }
}

impl Body for TakenBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        match self.get_mut() {
            // Unwrap the `axum::Error`, because the request's new body wraps errors in another one.
            // The nesting must not grow: axum's extractors search only two levels deep for a "body
            // too large" error, and return 400 instead of 413 if they miss it.
            #[cfg(feature = "axum")]
            Self::Axum(body) => Pin::new(body).poll_frame(cx).map_err(::axum::Error::into_inner),
            Self::Boxed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(body) => body.is_end_stream(),
            Self::Boxed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(body) => body.size_hint(),
            Self::Boxed(body) => body.size_hint(),
        }
    }
}
