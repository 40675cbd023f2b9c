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
use crate::http::BoxBody;

/// The request body that [`LockLayer::from_body_fn`](crate::LockLayer::from_body_fn) passes to the
/// inner service. Yields the bytes and trailers that the client sent.
///
/// With hyper or tonic, you can also wrap a body in this type before it reaches
/// [`LockLayer::new`](crate::LockLayer::new), so that the layer
/// [can read and check it](crate::guide::uploads#hyper-and-tonic).
///
/// # Rare cases
///
/// These add to the [guide](crate::guide::uploads), and apply to axum's body too.
///
/// - The layer does not trigger `100 Continue` for a waiting request. After a refusal, it discards
///   what such a client sends anyway, and closes the connection.
/// - The stream of a refused gRPC call is reset instead of discarded.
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
        Self { unread: Mutex::new(Some(body.map_err(Into::into).boxed_unsync())), ..Self::default() }
    }

    pub(crate) fn is_in_memory(&mut self) -> bool {
        self.unread.get_mut().is_none()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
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
