//! A handler as [`Work`], and what its response means for its locks.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::request::Parts;
use http::{Request, Response};
use tower::Service;

use super::detached::finish;
use super::locks::only_watch;
use super::writes::Writes;
use crate::lock::{Scope, Work, WorkKind, current_work};

/// Wraps the future of the inner service, and checks its result for a reported timeout. The check
/// is part of the work, so that it also runs for a detached handler, whose response no layer sees.
pub(super) struct Running<F> {
    /// Boxed, so that a large handler does not enlarge the request's future.
    handler: Pin<Box<F>>,
    writes: Writes,
}

impl<F, R, E> Running<F>
where
    F: Future<Output = Result<Response<R>, E>> + Send + 'static,
    E: 'static,
{
    pub(super) fn call<B>(
        inner: &mut impl Service<Request<B>, Future = F>,
        head: Parts,
        body: B,
        scope: Arc<Scope>,
        writes: Writes,
    ) -> Work<Self> {
        let this = Self { handler: Box::pin(inner.call(Request::from_parts(head, body))), writes };
        Work::declared(WorkKind::Handler, scope, writes.in_handler(), this).or_finish(finish)
    }
}

impl<F: Future<Output = Result<Response<R>, E>>, R, E: 'static> Future for Running<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut result = ready!(self.handler.as_mut().poll(cx));
        if let Ok(response) = &mut result {
            only_watch(response.extensions_mut());
        }
        if self.writes.are_cut_by(&result) {
            current_work::timed_out();
        }
        Poll::Ready(result)
    }
}
