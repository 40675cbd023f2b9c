//! Calls the inner service, with or without locks.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt;
use http::request::Parts;
use http::{Request, Response};
use tower::Service;

use super::acquire::Unguarded;
use super::cancelled::Cancellable;
use super::disconnect::{UnguardedHandler, while_connected};
use super::locks::RequestLocks;
use super::running::Running;
use super::writes::Writes;
use crate::error::AcquireError;
use crate::http::body::open_body::{BodyAccess, DiscardWhen, OpenBody};
use crate::http::options::LayerState;
use crate::http::options::policy::OnDisconnect;
use crate::http::rejection::Rejection;

/// Why the inner service has not responded.
pub(super) enum Failure<E> {
    Rejected(Rejection),
    Service(E),
}

impl<E> From<Rejection> for Failure<E> {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Waits until the inner service is ready, unless the lock is lost or the client disconnects.
pub(super) async fn until_ready<S: Service<Request<B>>, B>(
    inner: &mut S,
    locks: &RequestLocks,
    head: &Parts,
) -> Result<(), Failure<S::Error>> {
    // The loss signal is created only if the service is not ready immediately. Most services are
    // always ready, so most requests avoid that cost.
    let mut loss = None;
    let ready = poll_fn(|cx| {
        let ready = inner.poll_ready(cx).map_err(Failure::Service);
        if ready.is_ready() && loss.is_none() {
            return ready;
        }
        match loss.get_or_insert_with(|| locks.scope.loss_signal()).poll(cx) {
            Poll::Ready(reason) => {
                Poll::Ready(Err(Rejection::from(AcquireError::lost_before_work(reason)).into()))
            }
            Poll::Pending => ready,
        }
    });
    // Only an inner layer can learn of a disconnect here, because the server simply drops the
    // outermost one. Such a layer stops only if it has acquired a lock itself. If it only reuses
    // outer locks, it is part of the outer handler's work, which `RunToEnd` must let finish.
    let is_inner = locks.is_nested || head.extensions.get::<UnguardedHandler>().is_some();
    let client = (locks.is_own && is_inner).then_some(&head.extensions);
    while_connected(client, ready).await?
}

/// Calls a service that is ready, and runs its handler until it responds or a lock is lost.
pub(super) fn call_with_locks<'a, S, B: 'static, R>(
    layer_state: &'a LayerState,
    inner: &mut S,
    locks: &'a RequestLocks,
    head: Parts,
    mut body: B,
    access: BodyAccess,
) -> impl Future<Output = Result<Response<R>, Failure<S::Error>>> + use<'a, S, B, R>
where
    S: Service<Request<B>, Response = Response<R>, Error: 'static, Future: Send + 'static>,
{
    if let Some(body) = OpenBody::of(&mut body, access) {
        body.discard_later(DiscardWhen::LockLost, &head, &layer_state.discarder);
    }
    let timer = locks.has_timeout.then(|| layer_state.time_handler());
    let writes = Writes::of(&head.method, layer_state.on_disconnect);
    let handler = Running::call(inner, head, body, Arc::clone(&locks.scope), writes);
    let running = Cancellable::new(handler, locks);
    running.map(move |ended| {
        drop(timer);
        match ended {
            Ok(result) => result.map_err(Failure::Service),
            Err(reason) => {
                locks.handler_aborted();
                Err(Rejection::LockLost(reason).into())
            }
        }
    })
}

pub(super) async fn call_without_lock<S, B: 'static, R>(
    layer_state: &LayerState,
    inner: &mut S,
    mut head: Parts,
    mut body: B,
    access: BodyAccess,
) -> Result<Response<R>, Failure<S::Error>>
where
    S: Service<Request<B>, Response = Response<R>, Error: 'static, Future: Send + 'static>,
{
    // `on_disconnect` still applies to a request running unlocked because of a store outage. All
    // other unlocked requests pass through as if the layer were not there.
    let is_unguarded = head.extensions.get::<Unguarded>().is_some();
    if is_unguarded && let Some(body) = OpenBody::of(&mut body, access) {
        body.discard_later(DiscardWhen::Dropped, &head, &layer_state.discarder);
    }
    let client = is_unguarded.then_some(&head.extensions);
    while_connected(client, poll_fn(|cx| inner.poll_ready(cx))).await?.map_err(Failure::Service)?;
    let result = match layer_state.on_disconnect {
        OnDisconnect::RunToEnd if is_unguarded => {
            let scope = layer_state.scope_of(&[], Some(&head.extensions));
            head.extensions.get_or_insert_with(|| UnguardedHandler(Arc::clone(&scope)));
            let writes = Writes::of(&head.method, OnDisconnect::RunToEnd);
            Running::call(inner, head, body, scope, writes).await.map_err(Rejection::LockLost)?
        }
        _ => inner.call(Request::from_parts(head, body)).await,
    };
    result.map_err(Failure::Service)
}
