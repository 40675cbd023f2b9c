//! [`Frames`]: finds the end of a response before the server sends it.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tower::BoxError;

use super::inner_releases::{self, Release};
use super::streaming::{Source, TIME_TO_END};
use crate::http::NextFrame;
use crate::lock::Work;

/// Reads the inner body and detects when the response is complete.
pub(super) struct Frames<B> {
    /// The inner body, or `None` once the response is complete. The body may use the locked
    /// resource, so it is dropped before the lock is released.
    pub(super) inner: Option<Work<Source<B>>>,
    /// The inner body's original size hint, minus the bytes already passed to the server.
    ///
    /// Do not make the hint exact, even if reading ahead reveals the length. The server would use
    /// that length instead of the `content-length` header, and would omit trailers over HTTP/1.
    pub(super) size: SizeHint,
    /// A copy of [`Source::unread`]. It is still needed after the inner body has been dropped.
    pub(super) unread: Option<u64>,
    /// The timer for [`TIME_TO_END`]. It starts if the body has yielded its last byte, but does not
    /// end immediately.
    time_to_end: Option<Pin<Box<Sleep>>>,
    /// Whether the body gets that time. A task that feeds the body needs it too, so this does not change when the
    /// body turns out to be harmless.
    gets_time_to_end: bool,
    trusts_locked_stream: bool,
    /// Whether the body has polled a `LockedStream`, and therefore counts as writing nothing.
    pub(super) is_fed_by_task: bool,
    /// The releases that inner layers have passed on, and that have not finished.
    pub(super) inner_releases: Option<Release>,
    /// Frames that were read and not returned yet.
    pub(super) ahead: [Option<Result<Frame<Bytes>, BoxError>>; 2],
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>>> Frames<B> {
    pub(super) fn new(inner: Work<Source<B>>, size: SizeHint, trusts_locked_stream: bool) -> Self {
        // A stream that only the handler has polled says nothing about its response.
        inner.scope().take_harmless_stream();
        Self {
            unread: inner.get().and_then(|source| source.unread),
            gets_time_to_end: inner.may_write(),
            inner: Some(inner),
            size,
            time_to_end: None,
            trusts_locked_stream,
            is_fed_by_task: false,
            inner_releases: None,
            ahead: [None, None],
        }
    }

    /// Buffers up to `frames` frames in `ahead`, and returns whether the response is complete.
    ///
    /// After the last byte of a body of known length, this method polls once more, for trailers or
    /// the end of the stream. That poll cannot be left for later: an HTTP/1 server stops polling
    /// once it has the last byte, so the locks must be released before that byte is returned.
    pub(super) fn read_ahead(&mut self, frames: usize, cx: &mut Context<'_>) -> bool {
        for (index, slot) in self.ahead.iter_mut().enumerate() {
            let Some(inner) = &mut self.inner else { return true };
            let all_bytes_read = self.unread == Some(0);
            let is_wanted = index < frames || all_bytes_read;
            if slot.is_some() || !is_wanted {
                continue;
            }
            let mut is_last = inner.get().is_some_and(Source::is_past_last_byte);
            let polled = inner_releases::collect(&mut self.inner_releases, || {
                inner.enter(|source| source.poll_frame(cx))
            });
            if self.trusts_locked_stream && !self.is_fed_by_task && inner.scope().take_harmless_stream() {
                self.is_fed_by_task = true;
                inner.declare_harmless();
            }
            match polled.unwrap_or(Poll::Ready(None)) {
                Poll::Ready(Some(Ok(frame))) => {
                    self.unread = inner.get().and_then(|source| source.unread);
                    // Nothing follows trailers, so servers end the response with them.
                    is_last |=
                        frame.is_trailers() || inner.get().is_none_or(|source| source.body.is_end_stream());
                    *slot = Some(Ok(frame));
                }
                Poll::Ready(end) => {
                    is_last = true;
                    *slot = end.map(|frame| frame.map_err(Into::into));
                }
                Poll::Pending if is_last && self.gets_time_to_end => {
                    let limit = self.time_to_end.get_or_insert_with(|| Box::pin(sleep(TIME_TO_END)));
                    if limit.as_mut().poll(cx).is_pending() {
                        return false;
                    }
                }
                Poll::Pending if is_last => {}
                Poll::Pending => return false,
            }
            if is_last {
                inner.end();
                self.inner = None;
            }
        }
        self.inner.is_none()
    }

    pub(super) fn pop(&mut self) -> NextFrame {
        if self.time_to_end.is_some() && self.inner.is_some() {
            return None;
        }
        let [first, second] = &mut self.ahead;
        std::mem::replace(first, second.take())
    }

    /// Returns the data of a single-frame body, unless its length differs from `content-length`.
    pub(super) fn only_frame(&self, length: Option<u64>) -> Option<Bytes> {
        let [Some(Ok(frame)), None] = &self.ahead else { return None };
        let data = frame.data_ref()?;
        length.is_none_or(|length| length == data.len() as u64).then(|| data.clone())
    }
}
