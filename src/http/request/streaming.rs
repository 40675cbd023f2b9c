//! A response body as [`Work`].
//!
//! The response to a method that is not safe can write, as an import that commits each row does. If its
//! client leaves, such a body runs to its end, like a handler.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http_body::Body;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::locks::RequestLocks;
use crate::lock::{Cause, Effect, Work};

pub(super) struct Streaming<B> {
    pub(super) body: B,
    pub(super) may_write: bool,
}

impl<B: Body + Send + 'static> Streaming<B> {
    /// The body is boxed, because it is moved after it has been pinned and polled.
    pub(super) fn under(self, locks: &RequestLocks) -> Work<Pin<Box<B>>> {
        let (scope, body) = (Arc::clone(&locks.scope), Box::pin(self.body));
        if self.may_write {
            Work::new(scope, Effect::MayWrite, body).or_finish(finish)
        } else {
            Work::new(scope, Effect::Harmless, body)
        }
    }
}

fn finish<B: Body + Send + 'static>(mut stream: Work<Pin<Box<B>>>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // A stream that only waits for events would keep its locks until `max_hold`.
        let limit = stream.scope().context().settings.ttl();
        let discard = async {
            while poll_fn(|cx| stream.poll_with(cx, has_more)).await == Ok(true) {
                yield_now().await; // a stream that never waits would block its thread
            }
        };
        match timeout(limit, discard).await {
            Ok(()) => stream.end(),
            Err(_) => stream.cut(Cause::EndlessStream),
        }
    })
}

/// Discards the next frame, and returns whether a server would poll the body again.
fn has_more<B: Body>(body: &mut Pin<Box<B>>, cx: &mut Context<'_>) -> Poll<bool> {
    let is_data =
        body.as_mut().poll_frame(cx).map(|frame| matches!(frame, Some(Ok(frame)) if frame.is_data()));
    is_data.map(|is_data| is_data && !body.is_end_stream())
}
