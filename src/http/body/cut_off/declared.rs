//! Detects that a body of known length was cut off.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, SizeHint};
use tower::BoxError;

use super::CutOff;
use crate::http::{NextFrame, data_length};

/// A body that fails if it ends before its declared length.
pub(crate) struct DeclaredLength<B> {
    body: B,
    missing: u64,
}

impl<B> DeclaredLength<B> {
    pub(crate) fn new(body: B, length: u64) -> Self {
        Self { body, missing: length }
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Body for DeclaredLength<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &next {
            Some(Ok(frame)) => self.missing = self.missing.saturating_sub(data_length(frame)),
            // Add no `CutOff` after the server's own error. That error is passed on unchanged, even if
            // the server repeats it, as hyper does after an HTTP/2 reset.
            Some(Err(_)) => self.missing = 0,
            // The count alone would fail a complete body if an outer layer shortens the data, but
            // passes on the server's size hint.
            None if self.missing > 0 && self.body.size_hint().lower() > 0 => {
                // Fail only once. A handler that skips errors would otherwise loop forever.
                self.missing = 0;
                return Poll::Ready(Some(Err(CutOff.into())));
            }
            None => {}
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
