//! A response body as [`Work`].
//!
//! The response to a method that is not safe can write, as an import that commits each row does. If its
//! client leaves, such a stream is cut: polling it again could take items from a queue that no client
//! receives. Only a body of known length, such as a file, runs to its end. A body that passes on the items of
//! `HeldLocks::stream` writes nothing, and is only dropped.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Version;
use http_body::{Body, Frame};
use tokio::task::yield_now;
use tokio::time::timeout;

use super::locks::RequestLocks;
use super::writes::is_grpc_timeout;
use crate::http::data_length;
use crate::lock::{Effect, Work, WorkKind, current_work};

/// How long a body that may write gets to end after it has yielded the last byte of an HTTP/1
/// response. It may need a last step, such as the read that finds the end of a file. A body can
/// also stay open forever after that byte, so after this time it counts as ended, and its locks are
/// released.
pub(super) const TIME_TO_END: Duration = Duration::from_millis(100);

pub(super) struct Streaming<B> {
    pub(super) body: B,
    pub(super) effect: Effect,
    /// Whether a timeout in the trailers leaves the locks to expire.
    pub(super) heeds_timeout: bool,
    /// Whether the body counts as harmless once it has polled a `LockedStream`.
    pub(super) trusts_locked_stream: bool,
}

/// A body, and how far it has been read.
pub(super) struct Source<B> {
    /// Boxed, because the body is moved after it has been pinned and polled.
    pub(super) body: Pin<Box<B>>,
    /// How many bytes are still to be read, if the length is known.
    pub(super) unread: Option<u64>,
    /// Whether the server stops polling a body of known length after its last byte. HTTP/1 servers
    /// do, whereas HTTP/2 servers poll until the stream ends.
    ends_with_last_byte: bool,
    heeds_timeout: bool,
}

impl<B: Body<Data = Bytes> + Send + 'static> Streaming<B> {
    pub(super) fn under(
        self,
        locks: &RequestLocks,
        length: Option<u64>,
        version: Version,
    ) -> Work<Source<B>> {
        let Self { body, effect, heeds_timeout, .. } = self;
        let ends_with_last_byte = version < Version::HTTP_2;
        let source = Source { body: Box::pin(body), unread: length, ends_with_last_byte, heeds_timeout };
        let kind = if length.is_some() { WorkKind::SizedBody } else { WorkKind::Stream };
        Work::declared(kind, Arc::clone(&locks.scope), effect, source).or_finish(finish)
    }
}

impl<B: Body<Data = Bytes>> Source<B> {
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(self.body.as_mut().poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.unread = self.unread.map(|unread| unread.saturating_sub(data_length(frame)));
            if self.heeds_timeout && frame.trailers_ref().is_some_and(is_grpc_timeout) {
                current_work::timed_out();
            }
        }
        Poll::Ready(frame)
    }

    /// Whether the response is complete for the server, even if the body stays open.
    pub(super) fn is_past_last_byte(&self) -> bool {
        self.unread == Some(0) && self.ends_with_last_byte
    }

    /// Discards the next frame, and returns whether the body has more.
    fn skip_frame(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let is_data = self.poll_frame(cx).map(|frame| matches!(frame, Some(Ok(frame)) if frame.is_data()));
        is_data.map(|is_data| is_data && !self.body.is_end_stream())
    }
}

/// Reads a body of known length to its end after its client has left, and discards the frames.
fn finish<B: Body<Data = Bytes> + Send + 'static>(mut stream: Work<Source<B>>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // Without this limit, a body that hangs would keep its locks until `max_hold`.
        let limit = stream.scope().settings().ttl();
        let discard = async {
            while !stream.get().is_some_and(Source::is_past_last_byte) {
                if poll_fn(|cx| stream.poll_with(cx, Source::skip_frame)).await != Ok(true) {
                    return;
                }
                yield_now().await; // a stream that never waits would block its thread
            }
            let _ = timeout(TIME_TO_END, poll_fn(|cx| stream.poll_with(cx, Source::skip_frame))).await;
        };
        match timeout(limit, discard).await {
            Ok(()) => stream.end(),
            Err(_) => stream.cut_slow_body(),
        }
    })
}
