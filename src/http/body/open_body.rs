//! Decides when the body of a request is [checked](super::cut_off), [read ahead](super::read_ahead)
//! or [discarded](super::discard).
//!
//! `LockService` accepts several body types and must pass the same type to the inner service. To read or
//! discard a body, the layer has to replace it with another value of that type. This is possible
//! only for `axum::body::Body` and `RequestBody`, which are detected by downcasting through `Any`.

use std::any::Any;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http::request::Parts;
use http_body::{Body, SizeHint};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tower::BoxError;

use super::cut_off::declared::DeclaredLength;
use super::cut_off::stream::{CheckedStream, RequestObserver};
use super::discard::Discarder;
use super::expect::awaits_continue;
use super::read_ahead::{MAX_BODY, ReadAhead};
use super::request_body::RequestBody;
use super::taken_body::TakenBody;
use crate::http::{NextFrame, is_grpc};
use crate::lock::{Locker, current_work};

/// How long a request waits for its lock before the layer starts buffering its body. The delay
/// spares uncontended requests, which need only one round trip, the cost of copying the body.
const READ_AHEAD_DELAY: Duration = Duration::from_millis(5);
/// A body of up to this many bytes blocks neither a proxy nor its HTTP/2 connection: 200 of them
/// (hyper's stream limit) fill a fifth of the flow control window. It needs no [`DiscardOnDrop`], and
/// no timer until the lock turns out to be busy. Both would slow down an uncontended request.
const SMALL_BODY: u64 = 1024;

/// What the layer may do with the body of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyAccess {
    ReadAheadOrDiscard,
    /// The layer may discard the body of a rejected request, but must not buffer it. Used for a
    /// body that did not fit into `max_buffered`.
    Discard,
    /// The body needs no handling: a layer with a key function has already buffered all of it.
    None,
}

/// An unfinished request body, of a type that the layer can replace with a wrapper.
pub(crate) enum OpenBody<'a> {
    #[cfg(feature = "axum")]
    Axum(&'a mut ::axum::body::Body),
    Own(&'a mut RequestBody),
}

impl<'a> OpenBody<'a> {
    #[inline]
    pub(crate) fn of<B: 'static>(body: &'a mut B, access: BodyAccess) -> Option<Self> {
        if access == BodyAccess::None {
            return None;
        }
        let body: &mut dyn Any = body;
        #[cfg(feature = "axum")]
        if body.is::<::axum::body::Body>() {
            return body
                .downcast_mut::<::axum::body::Body>()
                .filter(|body| !body.is_end_stream())
                .map(Self::Axum);
        }
        body.downcast_mut::<RequestBody>().filter(|body| !body.is_end_stream()).map(Self::Own)
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(body) => body.size_hint(),
            Self::Own(body) => body.size_hint(),
        }
    }

    fn is_small(&self) -> bool {
        self.size_hint().exact().is_some_and(|length| length <= SMALL_BODY)
    }

    pub(super) fn take(&mut self) -> TakenBody {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(body) => TakenBody::Axum(take(*body)),
            Self::Own(body) => TakenBody::Boxed(take(*body).boxed_unsync()),
        }
    }

    pub(super) fn put(&mut self, new: impl Body<Data = Bytes, Error = BoxError> + Send + 'static) {
        match self {
            #[cfg(feature = "axum")]
            Self::Axum(body) => **body = ::axum::body::Body::new(new),
            Self::Own(body) => **body = RequestBody::new(new),
        }
    }

    /// Wraps the body so that it fails if it is [cut off](super::cut_off). If an observer is
    /// returned, the caller must pass the request's future to it.
    pub(crate) fn fail_if_cut_off(mut self, head: &Parts) -> Option<RequestObserver> {
        let length = self.size_hint().exact();
        if let Some(length) = length {
            let body = DeclaredLength::new(self.take(), length);
            self.put(body);
        }
        // Over HTTP/1, the server itself fails a body whose last chunk is missing.
        let is_stream = is_grpc(head) || (length.is_none() && head.version >= Version::HTTP_2);
        if !is_stream {
            return None;
        }
        let (body, observer) = CheckedStream::new(self.take().into_boxed(), head);
        self.put(body);
        Some(observer)
    }

    /// Whether to buffer the body while the request waits. A body that is too large to buffer
    /// completely is skipped: its remainder would fill the HTTP/2 flow control window anyway.
    pub(crate) fn is_worth_reading_ahead(&self, head: &Parts) -> bool {
        self.size_hint().lower() <= MAX_BODY as u64 && !awaits_continue(head)
    }

    /// Awaits `acquiring`, and buffers the body meanwhile if that takes longer than [`READ_AHEAD_DELAY`].
    pub(crate) async fn read_during<F: Future + Unpin>(
        mut self,
        mut acquiring: F,
        budget: &Arc<Semaphore>,
    ) -> F::Output {
        if self.is_small()
            && let Some(result) = Locker::until_first_wait(&mut acquiring).await
        {
            return result;
        }
        let mut buffer = None;
        let reading = async {
            // `sleep` panics without a runtime.
            if Handle::try_current().is_ok() {
                sleep(READ_AHEAD_DELAY).await;
                buffer.insert(ReadAhead::new(self.take().into_boxed())).read(budget).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = &mut acquiring => result,
            () = reading => acquiring.await,
        };
        if let Some(mut buffer) = buffer {
            buffer.finish_read();
            self.put(buffer);
        }
        result
    }

    /// Discards the body of a request that is refused before its handler is called.
    #[cold]
    pub(crate) fn discard(mut self, head: &Parts, discarder: &Discarder) {
        if let Some(discarder) = discarder.for_request(head) {
            discarder.discard(self.take().into_boxed());
        }
    }

    /// Wraps the body, so that it can still be discarded if the request is refused after the
    /// handler received it.
    pub(crate) fn discard_later(mut self, when: DiscardWhen, head: &Parts, discarder: &Discarder) {
        if !self.is_small()
            && let Some(discarder) = discarder.for_request(head)
        {
            let body = self.take();
            self.put(DiscardOnDrop { body, is_arriving: true, when, discarder });
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiscardWhen {
    /// Discard the body if the handler is stopped because a lock was lost. If the handler itself
    /// drops the body, the upload ends as it does without the layer.
    LockLost,
    /// Discard the body whenever it is dropped. Used for requests running unlocked during a store
    /// outage, because the `HeldLock` extractor rejects them without reading the body.
    Dropped,
}

struct DiscardOnDrop {
    body: TakenBody,
    /// `false` once the body has ended or failed, and must not be polled again.
    is_arriving: bool,
    when: DiscardWhen,
    discarder: Discarder,
}

impl Body for DiscardOnDrop {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.is_arriving = !matches!(polled, Poll::Ready(None | Some(Err(_))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        if self.is_arriving && (self.when == DiscardWhen::Dropped || current_work::is_being_stopped()) {
            self.discarder.discard(take(&mut self.body).into_boxed());
        }
    }
}
