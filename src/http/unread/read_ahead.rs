//! Buffers the body of a request that waits for its lock, and replays it to the handler.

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

use crate::http::BoxBody;

/// The memory limit for a layer's buffered bodies, per HTTP version. It equals the default of
/// `max_buffered`.
const MAX_MEMORY: usize = 64 * 1024 * 1024;
/// The most memory that one body may use, so that an endless stream leaves room for other requests.
pub(crate) const MAX_BODY: usize = 8 * 1024 * 1024;
/// The memory overhead of each buffered frame: its entry in the queue, and the allocator's header.
const FRAME_OVERHEAD: usize = 96;

/// Estimates the memory that the server needs for a body that is read in frames of this length.
/// hyper doubles its buffer with each full read, from 8 KiB to about 400 KiB, and reads one frame
/// in advance. If that were not counted, many uploads would need a multiple of [`MAX_MEMORY`].
fn server_buffers(frame: usize) -> usize {
    frame.clamp(8 * 1024, 256 * 1024) * 4
}

/// The memory for buffered bodies, shared by a layer and its clones. Each semaphore permit is one
/// byte.
///
/// HTTP/1 has a separate budget, so that its uploads cannot starve HTTP/2, where an unread body
/// blocks other requests.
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

type NextFrame = Option<Result<Frame<Bytes>, BoxError>>;

/// A body that returns the same frames, errors and size hints as the one that it wraps.
pub(crate) struct ReadAhead {
    /// Copies of the data frames. A short frame can point into a large buffer of the server, which
    /// would stay allocated without counting towards the memory budget.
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
    /// The size hint of the original body, minus what the handler has read. An inexact hint must
    /// stay inexact, or a handler that forwards the body over HTTP/1 would lose the trailers.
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

    /// Reads until the body ends or reaches its limit, and pauses while the memory budget is
    /// exhausted. The caller drops this future when the lock acquisition ends. No frame is lost by
    /// doing so.
    ///
    /// This never pauses after a poll of the body that returned `Pending`. Such a poll starts the
    /// timer of an outer `RequestBodyTimeoutLayer`, which would then blame the client for the
    /// pause.
    pub(crate) async fn read(&mut self, budget: &Arc<Semaphore>) {
        let (mut buffered, mut longest_frame) = (0, 0);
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

    /// Spawns a task to receive the frame that `read` was waiting for. The timer of an outer
    /// `RequestBodyTimeoutLayer` would otherwise keep running after the frame has arrived, and a
    /// handler that reads its body late would get a timeout.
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

    /// Waits until this body has reserved `total` bytes of the memory budget. The semaphore also
    /// yields to the runtime from time to time, so a body that is always ready does not block the
    /// acquisition.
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

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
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
            // A stream can stay open for hours, so return the memory before the body is dropped.
            (self.copies, self.memory) = (VecDeque::new(), None);
        }
        let Some(next) = next else { return Pin::new(&mut self.rest).poll_frame(cx) };
        let length = next.as_ref().ok().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
        let size = &mut self.size;
        size.set_lower(size.lower().saturating_sub(length));
        if let Some(upper) = size.upper() {
            size.set_upper(upper.saturating_sub(length));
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
