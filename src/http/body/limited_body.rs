//! Limits a request body's size and upload time. The same limits apply whether the layer buffers
//! the body before locking or streams it to the handler.

use std::error::Error;
use std::iter::successors;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::LengthLimitError;
use tokio::time::{Sleep, sleep};

use super::discard::Discarder;
use crate::http::BoxBody;
use crate::http::rejection::Rejection;
use crate::telemetry::{Event, LockMetrics};

/// The largest size that a request body may have.
#[derive(Clone, Copy)]
pub(crate) struct SizeLimit {
    pub(crate) bytes: usize,
    /// Names the setting behind this limit and how to raise it. Logged when a body is rejected.
    pub(crate) setting: &'static str,
}

/// A shared slot recording why a streamed body could not be read. If the handler then returns an
/// error response, the layer replaces that response with this rejection.
pub(crate) type Failure = Arc<OnceLock<Rejection>>;

/// A request body that fails with a [`Rejection`], and logs the cause, if it is too large, too slow
/// or unreadable.
pub(super) struct LimitedBody {
    body: BoxBody,
    limit: SizeLimit,
    received: u64,
    timeout: Duration,
    /// What is left of `timeout`. Only time spent waiting for the client counts, so a slow lock or
    /// handler does not make the upload time out.
    time_left: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// A chunk that the layer has read, but could not buffer. The next poll returns it again, so
    /// that the handler gets the whole body.
    pub(super) put_back: Option<Bytes>,
    pub(super) failure: Failure,
    /// `None` once the body has ended or failed, because the body must not be polled again.
    discarder: Option<Discarder>,
    metrics: LockMetrics,
}

impl LimitedBody {
    pub(super) fn new(
        body: BoxBody,
        limit: SizeLimit,
        timeout: Duration,
        discarder: Option<Discarder>,
        metrics: LockMetrics,
    ) -> Self {
        let failure = Failure::default();
        let (time_left, timer, put_back) = (timeout, None, None);
        Self { body, limit, received: 0, timeout, time_left, timer, put_back, failure, discarder, metrics }
    }

    pub(super) fn into_inner(self) -> BoxBody {
        self.body
    }

    /// Discards the rest of the body, because the request is refused in the middle of its upload.
    pub(super) fn discard(&mut self) {
        if let Some(discarder) = self.discarder.take() {
            discarder.discard(std::mem::take(&mut self.body));
        }
    }

    /// Fails if a body of `length` bytes is too long.
    pub(super) fn check_size(&self, length: u64) -> Result<(), Rejection> {
        let SizeLimit { bytes, setting } = self.limit;
        if length <= bytes as u64 {
            return Ok(());
        }
        let reason = format_args!("the body is over {bytes} bytes, the limit of {setting}");
        self.metrics.log().refused(Event::BodyTooLarge, &reason);
        Err(Rejection::BodyTooLarge)
    }

    fn poll_within_limits(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Rejection>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(self.time_left))).as_mut().poll(cx));
            let reason = format_args!("the upload took longer than body_timeout ({:?})", self.timeout);
            self.metrics.log().refused(Event::BodyTimeout, &reason);
            return Poll::Ready(Err(Rejection::BodyTimeout));
        };
        if let Some(timer) = self.timer.take() {
            #[allow(clippy::disallowed_methods, reason = "the deadline is a time of tokio's clock")]
            let now = tokio::time::Instant::now();
            self.time_left = timer.deadline().saturating_duration_since(now);
        }
        if !matches!(frame, Some(Ok(_))) {
            self.discarder = None;
        }
        let frame = frame.transpose().map_err(|error| self.unreadable(&*error))?;
        self.received += frame.as_ref().and_then(Frame::data_ref).map_or(0, |bytes| bytes.len() as u64);
        Poll::Ready(self.check_size(self.received).map(|()| frame))
    }

    fn unreadable(&self, error: &(dyn Error + 'static)) -> Rejection {
        // An outer lock layer is streaming the body, and has logged which of its limits was exceeded.
        if let Some(rejection @ (Rejection::BodyTooLarge | Rejection::BodyTimeout)) = find_cause(error) {
            return rejection.clone();
        }
        let log = self.metrics.log();
        if find_cause::<LengthLimitError>(error).is_some() {
            let reason = "the body is over the limit of an outer layer, such as RequestBodyLimitLayer";
            log.refused(Event::BodyTooLarge, &reason);
            return Rejection::BodyTooLarge;
        }
        log.refused(Event::BodyUnreadable, &error);
        Rejection::BodyUnreadable
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = Rejection;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Rejection>>> {
        // Repeat the error on every later poll. A handler that ignores it and continues to read
        // would otherwise get a body in which a chunk is missing.
        if let Some(rejection) = self.failure.get() {
            return Poll::Ready(Some(Err(rejection.clone())));
        }
        if let Some(bytes) = self.put_back.take() {
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        let frame = ready!(self.poll_within_limits(cx));
        if frame.is_err() {
            self.discard();
        }
        Poll::Ready(frame.map_err(|rejection| self.failure.get_or_init(|| rejection).clone()).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.put_back.is_none() && self.failure.get().is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // After a failure, `self.body` may be an empty placeholder. Report an unknown size, because
        // a size of zero would make the upload look complete.
        if self.failure.get().is_some() {
            return SizeHint::new();
        }
        with_more(&self.body.size_hint(), self.put_back.as_ref().map_or(0, Bytes::len))
    }
}

/// Returns the first error of type `E` among `error` and its sources.
pub(super) fn find_cause<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
}

/// The size hint of a body that consists of `bytes` buffered bytes, followed by `rest`.
pub(super) fn with_more(rest: &SizeHint, bytes: usize) -> SizeHint {
    let mut size = SizeHint::new();
    size.set_lower(rest.lower().saturating_add(bytes as u64));
    if let Some(upper) = rest.upper() {
        size.set_upper(upper.saturating_add(bytes as u64));
    }
    size
}
