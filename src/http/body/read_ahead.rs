//! Buffers a request's body while the request is waiting for its lock, then replays the body to the
//! handler.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

use crate::http::{BoxBody, NextFrame, subtract};

/// The memory limit for a layer's buffered bodies, per HTTP version. It equals the default of
/// `max_buffered`.
const MAX_MEMORY: usize = 64 * 1024 * 1024;
/// The most memory that one body may use, so that an endless stream leaves room for other requests.
pub(crate) const MAX_BODY: usize = 8 * 1024 * 1024;
/// The memory overhead of each buffered frame: its entry in the queue, and the allocator's header.
const FRAME_OVERHEAD: usize = 96;

/// Estimates how much memory hyper itself uses for a body that arrives in frames of `frame` bytes.
/// The estimate counts towards [`MAX_MEMORY`], which uploads could otherwise exceed several times
/// over.
///
/// hyper's usage grows with the frame size: it doubles its buffer whenever a read fills it (from
/// 8 KiB to about 400 KiB), and reads one frame ahead.
fn server_buffers(frame: usize) -> usize {
    frame.clamp(8 * 1024, 256 * 1024) * 4
}

/// The memory for buffered bodies, shared by a layer and its clones. Each semaphore permit is one
/// byte.
///
/// HTTP/1 and HTTP/2 have separate budgets, so that HTTP/1 uploads cannot use up all the memory.
/// HTTP/2 needs buffering more, because an unread body blocks other requests on its connection.
#[derive(Clone)]
pub(crate) struct Budget {
    http1: Arc<Semaphore>,
    http2: Arc<Semaphore>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { http1: Arc::new(Semaphore::new(MAX_MEMORY)), http2: Arc::new(Semaphore::new(MAX_MEMORY)) }
    }
}

impl Budget {
    pub(crate) fn of(&self, version: Version) -> &Arc<Semaphore> {
        if version < Version::HTTP_2 { &self.http1 } else { &self.http2 }
    }
}

/// A body that returns the same frames, errors and size hints as the one that it wraps.
pub(crate) struct ReadAhead {
    /// The buffered data, copied out of the frames. A small frame can be a slice of the server's
    /// large read buffer, and would keep that whole buffer allocated, outside our memory budget.
    copies: VecDeque<Bytes>,
    /// The frame that ended the buffering: trailers, an error, or data for which there was no
    /// memory.
    last: NextFrame,
    rest: BoxBody,
    /// Whether `read` is waiting for the client's next frame.
    is_reading: bool,
    /// The task that [`finish_read`](Self::finish_read) spawned. It returns the next frame and the
    /// rest of the body.
    last_read: Option<AbortOnDropHandle<(NextFrame, BoxBody)>>,
    /// The size hint of the original body, minus what the handler has read. Do not make it exact
    /// after buffering: a handler that forwards the body over HTTP/1 would then send it without
    /// chunked encoding, and lose the trailers.
    size: SizeHint,
    memory: Option<OwnedSemaphorePermit>,
}

impl ReadAhead {
    pub(crate) fn new(body: BoxBody) -> Self {
        Self {
            copies: VecDeque::new(),
            last: None,
            size: body.size_hint(),
            rest: body,
            is_reading: false,
            last_read: None,
            memory: None,
        }
    }

    /// Buffers the body until it ends or exceeds `MAX_BODY`, pausing while the memory budget is
    /// exhausted. Cancel safe: the caller drops this future when it stops waiting for the lock, and
    /// no frame is lost.
    ///
    /// This method waits for memory only between frames. An outer `RequestBodyTimeoutLayer` times
    /// each frame from its first poll, so waiting in the middle of a read could time out a client
    /// that is not slow.
    pub(crate) async fn read(&mut self, budget: &Arc<Semaphore>) {
        let (mut buffered, mut longest_frame) = (0, 0);
        // A small body does not make the server's buffers grow. Without this cap, 2,000 tiny bodies
        // would use up the budget.
        let length = self.size.upper().and_then(|length| usize::try_from(length).ok());
        let server_buffers =
            |frame| server_buffers(frame).min(length.unwrap_or(usize::MAX).saturating_mul(4));
        self.reserve(server_buffers(longest_frame), budget).await;
        loop {
            self.is_reading = true;
            self.last = self.rest.frame().await;
            self.is_reading = false;
            let data = match &self.last {
                Some(Ok(frame)) => frame.data_ref().cloned(),
                Some(Err(_)) => None,
                None => {
                    // Some bodies panic if they are polled after their end.
                    self.rest = BoxBody::default();
                    None
                }
            };
            let Some(data) = data else { return };
            buffered += data.len() + FRAME_OVERHEAD;
            if buffered > MAX_BODY {
                return;
            }
            longest_frame = longest_frame.max(data.len());
            self.reserve(buffered + server_buffers(longest_frame), budget).await;
            self.copies.push_back(Bytes::copy_from_slice(&data));
            self.last = None;
        }
    }

    /// Completes an interrupted `read` by receiving the pending frame in a background task.
    ///
    /// An outer `RequestBodyTimeoutLayer` started a timer when `read` polled for that frame, and
    /// only receiving the frame stops the timer. Without this task, a handler that reads its body
    /// late would get a timeout even though the client sent the frame in time.
    pub(crate) fn finish_read(&mut self) {
        if self.is_reading
            && let Ok(runtime) = Handle::try_current()
        {
            let mut rest = std::mem::take(&mut self.rest);
            self.last_read = Some(AbortOnDropHandle::new(runtime.spawn(async move {
                match rest.frame().await {
                    None => (None, BoxBody::default()),
                    frame => (frame, rest),
                }
            })));
        }
    }

    /// Waits until `total` bytes of the memory budget are reserved for this body. Acquiring from
    /// tokio's semaphore also yields periodically, so an always-ready body cannot starve the lock
    /// acquisition running in the same task.
    async fn reserve(&mut self, total: usize, budget: &Arc<Semaphore>) {
        let reserved = self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = u32::try_from(total - reserved).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(budget).acquire_many_owned(missing).await else { return };
        match &mut self.memory {
            Some(memory) => memory.merge(more),
            None => self.memory = Some(more),
        }
    }

    fn has_buffered(&self) -> bool {
        !self.copies.is_empty() || self.last.is_some() || self.last_read.is_some()
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        if self.copies.is_empty()
            && let Some(last_read) = &mut self.last_read
        {
            let polled = Pin::new(last_read).poll(cx);
            self.memory = None;
            (self.last, self.rest) =
                ready!(polled).unwrap_or_else(|error| (Some(Err(error.into())), BoxBody::default()));
            self.last_read = None;
        }
        let next = self.copies.pop_front().map(|data| Ok(Frame::data(data))).or_else(|| self.last.take());
        if self.copies.is_empty() {
            // Free the memory as soon as the buffer is empty, because a streaming body may not be
            // dropped for hours.
            (self.copies, self.memory) = (VecDeque::new(), None);
        }
        let Some(next) = next else { return Pin::new(&mut self.rest).poll_frame(cx) };
        if let Ok(frame) = &next {
            subtract(&mut self.size, frame);
        }
        Poll::Ready(Some(next))
    }

    fn is_end_stream(&self) -> bool {
        !self.has_buffered() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.has_buffered() { self.size } else { self.rest.size_hint() }
    }
}
