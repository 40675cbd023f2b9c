//! [`RequestBody`].

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tower::BoxError;

use super::limited_body::with_more;
use super::memory::Reservation;
use crate::http::{BoxBody, NextFrame};

/// The request body that [`LockLayer::from_body_fn`](crate::LockLayer::from_body_fn) passes to the
/// inner service. Yields the bytes and trailers that the client sent.
///
/// With hyper or tonic, wrap the body in this type before it reaches
/// [`LockLayer::new`](crate::LockLayer::new), so that the layer
/// [can read and check it](crate::guide::hyper_and_tonic#wrap-the-body).
///
/// The body's error is a [`BoxError`]. To pass it into `anyhow` with `?`, first call
/// `.map_err(anyhow::Error::from_boxed)`. For a handler that needs a concrete error type, use
/// `body.map_err(std::io::Error::other).boxed()` from [`BodyExt`]. Without `boxed`, the compiler can
/// fail to prove that the handler's future is `Send`.
///
/// To recognise a cause such as `LengthLimitError`, test the error itself and each of its sources. The
/// depth of the cause depends on the other layers. Test the error *before* converting it:
/// `anyhow::Error::from_boxed` and `io::Error::other` hide the outermost error from that search.
///
/// The sections below add to the [guide](crate::guide::layers#uploads), and apply to axum's body too.
///
/// # Cut-off uploads
///
/// If a client resets its upload or disconnects, the handler reads an error instead of the missing
/// part. The handler also reads an error if an HTTP/2 body of unknown length ends after the server
/// has timed the request out, because the client may have ended it in reaction to the timeout.
///
/// The layer cannot notice a cut-off upload in the following cases, so the handler must
/// [check the length](crate::guide::layers#uploads):
///
/// - A client reaches its own deadline before the server's timeout, and ends its body normally.
/// - Over HTTP/1, a client ends a chunked upload early after it has received a 504.
/// - A stream is cut off after the handler has returned its response. A bidirectional gRPC method
///   returns its response early.
///
/// # Decompression
///
/// A decompression layer outside the lock replaces the request's body. The lock layer can then see
/// neither the declared length of an HTTP/2 body, nor whether the client has sent all of it. If the
/// handler reads such a body after a timeout or a disconnect, the read fails even if the upload was
/// complete. To avoid that, read the body before you start the work.
///
/// If the decompression layer is in the same `ServiceBuilder` as the lock layer, the body is no longer
/// an `axum::body::Body`. The compiler then asks you to wrap that body in a `RequestBody`.
///
/// # Unread bodies
///
/// An unread body blocks its HTTP/2 connection, or makes a proxy answer 502. The layer therefore reads
/// the body of a request that is waiting or was refused:
///
/// | request | body | limit per request | limit per layer |
/// |---|---|---|---|
/// | waiting | buffered | 8 MiB | 64 MiB per HTTP version |
/// | refused | discarded | 2 s and 64 MiB (8 MiB without a length) | 1,024 bodies |
///
/// Beyond these limits, the body stays unread. Over HTTP/1, the server cannot notice a disconnect
/// while a body is unread. A waiting request that exceeded the limits, or that sent `Expect`, is
/// therefore not cancelled when its client leaves. The server's own buffers need memory too, so
/// limit its connections.
///
/// # Rare cases
///
/// - An oversized, unread body gets 400 or 500 instead of 413 from axum's extractors if one
///   `ServiceBuilder` has a `RequestBodyLimitLayer`, then `LockLayer::from_fn`, and then another layer
///   that wraps the body, such as `RequestBodyTimeoutLayer`. Put the smallest limit last.
/// - axum's extractors recognise an outer limit through a `RequestBody` only with the feature `axum`.
/// - The layer does not trigger `100 Continue` for a waiting request. After a refusal, it discards
///   what such a client sends anyway, and closes the connection.
/// - The stream of a refused gRPC call is reset instead of discarded. After 1,024 such resets of
///   unread bodies, the `h2` crate can close the connection. The server of tonic 0.14.9 turns that
///   limit off.
/// - Discarding stops 0.25 s after the locker begins shutting down, and does not delay
///   `Locker::drain`.
/// - Buffering begins after a wait of 5 ms, and starts the timer of an outer
///   `RequestBodyTimeoutLayer`. A body whose declared length is over the limit is not buffered.
/// - An outer `RequestBodyTimeoutLayer` hides the end of an HTTP/2 body without a length, as
///   decompression does.
/// - If the last byte of an HTTP/1 body with a length arrives after the response to a timeout,
///   hyper does not report the end. The handler sees a stalled upload.
/// - After a timeout or a disconnect, even a complete HTTP/2 body of unknown length fails if 8 MiB
///   of it are unread (64 MiB for gRPC). hyper's default flow control admits only 1 MiB.
#[derive(Default)]
pub struct RequestBody {
    pub(super) data: Bytes,
    pub(super) trailers: Option<HeaderMap>,
    /// The part of the body that the layer has not read. The handler gets it after `data`.
    ///
    /// The mutex only makes this type `Sync`, so that a handler can borrow its request across an
    /// await, as it can with hyper's own body.
    pub(super) unread: Mutex<Option<BoxBody>>,
    /// Counts `data` towards `max_buffered`, until the handler first polls the body or drops it.
    pub(super) reservation: Option<Reservation>,
}

impl RequestBody {
    /// Wraps another body, for example to call a handler without the layer.
    pub fn new(body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> Self {
        #[cfg(feature = "axum")]
        let body = expose_length_limit(body);
        Self { unread: Mutex::new(Some(body.map_err(Into::into).boxed_unsync())), ..Self::default() }
    }

    pub(crate) fn is_in_memory(&mut self) -> bool {
        self.unread.get_mut().is_none()
    }
}

/// Removes one `axum::Error` around a "body too large" error, if `body` is one of axum's.
///
/// axum passes its own bodies on unchanged, but wraps each error of a `RequestBody` in another
/// `axum::Error`. Its extractors look for the limit at a fixed depth, and would answer 400 or 500
/// instead of 413. Other errors keep their wrapper, because handlers may downcast to it.
#[cfg(feature = "axum")]
fn expose_length_limit<B>(body: B) -> impl Body<Data = Bytes, Error = BoxError>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + 'static,
{
    use std::any::TypeId;

    use http_body_util::LengthLimitError;
    use http_body_util::combinators::UnsyncBoxBody;

    use super::limited_body::find_cause;

    body.map_err(|error| {
        let error: BoxError = error.into();
        let axums_bodies =
            [TypeId::of::<::axum::body::Body>(), TypeId::of::<UnsyncBoxBody<Bytes, ::axum::Error>>()];
        if !axums_bodies.contains(&TypeId::of::<B>()) || find_cause::<LengthLimitError>(&*error).is_none() {
            return error;
        }
        match error.downcast::<::axum::Error>() {
            Ok(wrapper) => wrapper.into_inner(),
            Err(error) => error,
        }
    })
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        self.reservation = None;
        if !self.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.data)))));
        }
        match self.unread.get_mut() {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(self.trailers.take().map(Frame::trailers).map(Ok)),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty()
            && self.trailers.is_none()
            && self.unread.lock().as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&*self.unread.lock(), &self.trailers) {
            (Some(body), _) => with_more(&body.size_hint(), self.data.len()),
            // Hide the exact size. Otherwise a handler forwarding this body over HTTP/1 would use
            // `content-length` instead of chunked encoding, and lose the trailers.
            (None, Some(_trailers)) => SizeHint::new(),
            (None, None) => SizeHint::with_exact(self.data.len() as u64),
        }
    }
}

impl fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestBody").finish_non_exhaustive()
    }
}
