//! A handler that continues when its client disconnects.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use http::Request;
use http::request::Parts;
use tokio::runtime::Handle;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::Service;
use tracing::Instrument;

use super::cancelled::{poll_handler, settle_for_outer_layers};
use super::disconnect::Client;
use super::locks::{RequestLocks, locks_of, stops_on_loss};
use crate::clock::Clock;
use crate::http::options::LayerState;
use crate::lock::{HeldLock, KeptLock, Locks};
use crate::telemetry::Throttle;

static PANICS: LazyLock<Throttle> =
    LazyLock::new(|| Throttle::new(5, Duration::from_secs(10), &Clock::system()));

/// Runs a handler. If this future is dropped early, the handler moves to a background task and
/// keeps the request's locks. Losing a lock with `OnLost::Abort` still stops the handler.
pub(crate) struct RunToEnd<'a, F: Future + Send + 'static> {
    handler: Option<Pin<Box<F>>>,
    locks: Vec<HeldLock>,
    /// Whether outer layers hold some of the locks.
    is_nested: bool,
    client: Client,
    layer_state: &'a LayerState,
}

impl<'a, F: Future + Send + 'static> RunToEnd<'a, F> {
    /// Calls the inner service. `own` contains this layer's locks. It is `None` if the request is
    /// running unlocked during a store outage.
    pub(crate) fn call<S, B>(
        inner: &mut S,
        mut head: Parts,
        body: B,
        own: Option<&RequestLocks>,
        layer_state: &'a LayerState,
    ) -> Self
    where
        S: Service<Request<B>, Future = F>,
    {
        let locks: Vec<_> = locks_of(&head.extensions).cloned().collect();
        let is_nested = own.map_or(!locks.is_empty(), |own| own.is_nested);
        let client = Client::add(&mut head.extensions);
        let handler = Box::pin(inner.call(Request::from_parts(head, body)));
        Self { handler: Some(handler), locks, is_nested, client, layer_state }
    }
}

impl<F: Future + Send + 'static> Future for RunToEnd<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        poll_handler(&mut self.handler, cx)
    }
}

impl<F: Future + Send + 'static> Drop for RunToEnd<'_, F> {
    fn drop(&mut self) {
        let Some(handler) = self.handler.take() else { return };
        if self.is_nested {
            settle_for_outer_layers();
        }
        let Ok(runtime) = Handle::try_current() else {
            // The handler cannot continue without a runtime.
            if let Some(held) = self.locks.first() {
                held.hold().context().metrics.handler_cancelled();
            }
            return;
        };
        let mut shares = Locks::new();
        for held in &self.locks {
            if held.lost_reason().is_some() && stops_on_loss(held) {
                return held.hold().handler_aborted();
            }
            // Take a guard, so that the lock is not released until the handler finishes. Do this
            // even if the lock was reported lost: our owner token may still be in the store, where
            // it keeps other handlers out.
            shares.extend(held.hold().share());
        }
        self.client.disconnected();
        // Make graceful shutdown wait for this handler. Shutdown already waits for held locks, and
        // with `OnLost::Abort` a handler cannot outlive its lock. Without such a lock, the handler
        // has to be registered with the shutdown task tracker.
        let outlives_locks = !shares.iter().any(|share| stops_on_loss(share.held()));
        let task = outlives_locks.then(|| self.layer_state.locker.context.engine.shutdown.tasks.token());
        let share = RequestLocks { locks: shares, is_own: false, is_nested: false };
        let finish = finish(handler, share, task).in_current_span();
        runtime.spawn(self.layer_state.background_handlers.track_future(finish));
    }
}

/// Runs the rest of a handler whose client has disconnected.
///
/// Do not reorder the parameters. If the runtime shuts down before the first poll, they are dropped
/// in declaration order, and the handler must be dropped before its locks are released.
async fn finish<F: Future>(handler: Pin<Box<F>>, share: RequestLocks, task: Option<TaskTrackerToken>) {
    match AssertUnwindSafe(share.run(handler)).catch_unwind().await {
        // The client has disconnected, so the response is dropped.
        Ok(Ok(_)) => {}
        Ok(Err(_)) => share.handler_aborted(),
        Err(panic) => {
            log_panic(share.locks.first().map(KeptLock::held), &*panic);
            resume_unwind(panic);
        }
    }
    drop((share, task));
}

/// Logs a panic in a handler that kept running after a disconnect, since no client or outer layer
/// is left to observe it. The log line suggests the usual cause, which is otherwise hard to
/// diagnose: the handler read a task-local that its background task did not inherit.
fn log_panic(held: Option<&HeldLock>, panic: &(dyn Any + Send)) {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
    let lock = held.map(|held| (&held.hold().context().metrics, held.key()));
    PANICS.log(|suppressed| {
        tracing::error!(
            lock = lock.map(|(metrics, _)| metrics.name()),
            key = lock.map(|(metrics, key)| tracing::field::debug(metrics.key_display().show(key))),
            panic = text,
            suppressed,
            "handler panicked after its client had disconnected: it then runs in a new task, without the \
             task-locals of outer layers. If it uses one, enter it inside the LockLayer"
        );
    });
}
