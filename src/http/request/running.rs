//! A handler as [`Work`], and what its response means for its locks.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::request::Parts;
use http::{Request, Response};
use tower::Service;

use super::detached::finish;
use super::locks::only_watch;
use super::reject::grpc_status;
use crate::http::options::policy::OnDisconnect;
use crate::http::rejection::Rejection;
use crate::lock::{Effect, Scope, Work, current_work_timed_out};

/// The future of the inner service. It reads the response itself, because no client may be left to.
pub(super) struct Running<F> {
    /// Boxed, so that a large handler does not enlarge the request's future.
    handler: Pin<Box<F>>,
    /// Whether neither the method nor the layer says that the handler writes nothing.
    may_write: bool,
}

impl<F, R, E> Running<F>
where
    F: Future<Output = Result<Response<R>, E>> + Send + 'static,
{
    pub(super) fn call<B>(
        inner: &mut impl Service<Request<B>, Future = F>,
        head: Parts,
        body: B,
        scope: Arc<Scope>,
        on_disconnect: OnDisconnect,
    ) -> Work<Self> {
        let may_write = !head.method.is_safe() && on_disconnect == OnDisconnect::RunToEnd;
        let this = Self { handler: Box::pin(inner.call(Request::from_parts(head, body))), may_write };
        match on_disconnect {
            OnDisconnect::Stop => Work::new(scope, Effect::Harmless, this),
            OnDisconnect::RunToEnd => Work::new(scope, Effect::MayWrite, this).or_finish(finish),
        }
    }
}

impl<F: Future<Output = Result<Response<R>, E>>, R, E> Future for Running<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut response = ready!(self.handler.as_mut().poll(cx))?;
        only_watch(response.extensions_mut());
        if self.may_write && has_timed_out(&response) {
            current_work_timed_out();
        }
        Poll::Ready(Ok(response))
    }
}

/// Whether a timeout inside the lock may have dropped a write: 408, 504 or gRPC's `DEADLINE_EXCEEDED`.
/// The crate's own rejections come before any work.
fn has_timed_out<B>(response: &Response<B>) -> bool {
    let is_timeout = matches!(response.status().as_u16(), 408 | 504) || grpc_status(response) == Some("4");
    is_timeout && response.extensions().get::<Rejection>().is_none()
}
