//! Finds out whether an `OPTIONS` request has a body. Only one without a body can be a CORS
//! preflight, which runs unlocked. tonic runs a gRPC call whatever its HTTP method and headers are,
//! so a client could otherwise bypass the lock.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http::header::{CONTENT_TYPE, TRANSFER_ENCODING};
use http::request::Parts;
use http_body::{Body, SizeHint};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tower::BoxError;

use super::limited_body::with_more;
use super::open_body::{BodyAccess, OpenBody};
use crate::http::{BoxBody, NextFrame, content_length};

/// How long the layer waits for a body to begin or to end. A proxy sends the end of an empty body
/// right after the head. A request that takes longer is locked.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns whether the request has a body. The handler still gets the whole body afterwards.
///
/// A body that does not know its length is read up to its first byte, because it may be empty. That
/// happens if a proxy ends the stream after the head, or if an outer layer hides the end.
pub(crate) async fn has_body<B: 'static>(head: &Parts, body: &mut B) -> bool {
    if !OpenBody::supports::<B>() {
        return declares_body(head);
    }
    let Some(mut body) = OpenBody::of(body, BodyAccess::ReadAheadOrDiscard) else { return false };
    // `timeout` panics without a runtime.
    if body.size_hint().lower() > 0 || Handle::try_current().is_err() {
        return true;
    }
    let mut rest = body.take().into_boxed();
    match timeout(FIRST_FRAME_TIMEOUT, first_frame(&mut rest)).await {
        Ok(None) => {
            body.put(BoxBody::default());
            return false;
        }
        Ok(first) => body.put(Resumed { first, rest }),
        Err(_) => body.put(rest),
    }
    true
}

/// HTTP/2 needs no length, so a content type declares a body too. A preflight has no content type.
fn declares_body(head: &Parts) -> bool {
    let has_type = head.headers.get(CONTENT_TYPE).is_some_and(|kind| {
        head.version >= Version::HTTP_2 || kind.as_bytes().starts_with(b"application/grpc")
    });
    head.headers.contains_key(TRANSFER_ENCODING)
        || content_length(&head.headers).map_or(has_type, |length| length > 0)
}

/// Returns the first frame that is not empty.
async fn first_frame(body: &mut BoxBody) -> NextFrame {
    loop {
        match body.frame().await {
            // Yield, or an endless series of empty frames would keep the timeout from firing.
            Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {
                tokio::task::yield_now().await
            }
            next => return next,
        }
    }
}

/// A body whose first frame has already been read.
struct Resumed {
    first: NextFrame,
    rest: BoxBody,
}

impl Body for Resumed {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        match self.first.take() {
            None => Pin::new(&mut self.rest).poll_frame(cx),
            first => Poll::Ready(first),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let first = self.first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        with_more(&self.rest.size_hint(), first.map_or(0, Bytes::len))
    }
}
