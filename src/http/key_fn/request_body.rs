//! Reads the body of a request before its lock, within limits of size, time and total memory.

use std::error::Error;
use std::fmt;
use std::iter::successors;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, LengthLimitError};
use tokio::time::timeout;
use tower::BoxError;

use crate::http::BoxBody;
use crate::http::rejection::Rejection;

/// Larger bodies leave an eighth of the memory free, so that they cannot shut out all requests.
const SMALL_BODY: usize = 64 * 1024;

/// The body of a request behind [`LockLayer::from_body_fn`](crate::LockLayer::from_body_fn): the
/// bytes and trailers that the client has sent.
#[derive(Default)]
pub struct RequestBody {
    data: Bytes,
    trailers: Option<HeaderMap>,
    /// Set instead of `data` and `trailers` while the layer has not read the body.
    unread: Option<BoxBody>,
    /// Ends when the handler reads or drops the body.
    reservation: Option<Reservation>,
}

/// A request's part of the memory that a layer may use for bodies.
pub(crate) struct Reservation {
    own: usize,
    of_all: Arc<AtomicUsize>,
    max: usize,
}

impl Reservation {
    pub(crate) fn new(of_all: &Arc<AtomicUsize>, max: usize) -> Self {
        Self { own: 0, of_all: Arc::clone(of_all), max }
    }

    /// Fails instead of waiting: uploads that each have a part would wait for each other.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Rejection> {
        let own = self.own + bytes;
        let grown = |of_all: usize| {
            let left_free = if own <= SMALL_BODY || of_all == self.own { 0 } else { self.max / 8 };
            of_all.checked_add(bytes).filter(|&sum| sum <= self.max - left_free)
        };
        self.of_all
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, grown)
            .map_err(|_| Rejection::Overloaded)?;
        self.own = own;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.of_all.fetch_sub(self.own, Ordering::Relaxed);
    }
}

/// A body that the layer may read, and its limits.
#[allow(unreachable_pub, missing_debug_implementations, reason = "it seals `KeyFn`, whose method names it")]
pub struct Upload {
    pub(crate) body: RequestBody,
    /// `false`: the body is passed on unread, and counts as empty until then.
    pub(crate) is_wanted: bool,
    pub(crate) limit: usize,
    pub(crate) timeout: Duration,
    pub(crate) reservation: Reservation,
}

impl Upload {
    /// The bytes of the body. The first call reads them.
    pub(crate) async fn read(&mut self) -> Result<Bytes, Rejection> {
        if let Some(body) = self.body.unread.take_if(|_| self.is_wanted) {
            timeout(self.timeout, self.read_frames(body)).await.map_err(|_| Rejection::BodyTimeout)??;
        }
        Ok(self.body.data.clone())
    }

    async fn read_frames(&mut self, mut body: BoxBody) -> Result<(), Rejection> {
        let announced = body.size_hint();
        if announced.lower() > self.limit as u64 {
            return Err(Rejection::BodyTooLarge);
        }
        let longest = announced.upper().unwrap_or(u64::MAX).min(self.limit as u64) as usize;
        // Frames are copied, because a short one can keep a large buffer of the server alive.
        let mut data = Vec::new();
        while let Some(frame) = body.frame().await {
            match frame.map_err(|error| unreadable(&*error))?.into_data() {
                Ok(bytes) => {
                    let length = data.len() + bytes.len();
                    if length > self.limit {
                        return Err(Rejection::BodyTooLarge);
                    }
                    // Memory follows the bytes that have arrived: to announce a length costs nothing.
                    if length > data.capacity() {
                        let capacity = (data.capacity() * 2).min(longest).max(length);
                        self.reservation.grow(capacity - data.capacity())?;
                        data.reserve_exact(capacity - data.len());
                    }
                    data.extend_from_slice(&bytes);
                }
                Err(frame) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        self.body.trailers.get_or_insert_default().extend(trailers);
                    }
                }
            }
        }
        self.body.data = data.into();
        Ok(())
    }

    /// The bytes and trailers, for an extractor.
    #[cfg(feature = "axum")]
    pub(crate) async fn copy(&mut self) -> Result<RequestBody, Rejection> {
        let data = self.read().await?;
        Ok(RequestBody { data, trailers: self.body.trailers.clone(), ..RequestBody::default() })
    }

    pub(crate) fn into_body(self) -> RequestBody {
        RequestBody { reservation: Some(self.reservation), ..self.body }
    }
}

fn unreadable(error: &(dyn Error + 'static)) -> Rejection {
    // The limit of an outer layer.
    if successors(Some(error), |&error| error.source()).any(|error| error.is::<LengthLimitError>()) {
        return Rejection::BodyTooLarge;
    }
    tracing::debug!(error = error.to_string(), "request body cannot be read");
    Rejection::BodyUnreadable
}

impl RequestBody {
    /// Wraps another body, for example to call a handler without the layer.
    pub fn new(body: impl Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static) -> Self {
        Self { unread: Some(body.map_err(Into::into).boxed_unsync()), ..Self::default() }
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
        if let Some(body) = &mut self.unread {
            return Pin::new(body).poll_frame(cx);
        }
        let data = std::mem::take(&mut self.data);
        let frame =
            if data.is_empty() { self.trailers.take().map(Frame::trailers) } else { Some(Frame::data(data)) };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty()
            && self.trailers.is_none()
            && self.unread.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.unread, &self.trailers) {
            (Some(body), _) => body.size_hint(),
            // With an exact size, a handler that forwards the body over HTTP/1 would lose them.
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
