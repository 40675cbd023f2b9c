//! Finishes a handler whose client has disconnected, and reports how it ends. No client or outer
//! layer is left to see its result.

use std::any::Any;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Response;

use super::reject::grpc_status;
use crate::clock::Clock;
use crate::http::rejection::Rejection;
use crate::lock::{Hold, Work};
use crate::log::text_of_panic;
use crate::telemetry::{DetachedOutcome, Details, Event, Throttle};

static PANICS: LazyLock<Throttle> =
    LazyLock::new(|| Throttle::new(5, Duration::from_secs(10), &Clock::system()));

/// What a handler returns.
pub(crate) trait HandlerResult {
    /// Returns a description for the log if the result is a fault of the server.
    fn outcome(&self) -> Result<DetachedOutcome, String>;
}

impl<B, E> HandlerResult for Result<Response<B>, E> {
    fn outcome(&self) -> Result<DetachedOutcome, String> {
        let Ok(response) = self else { return Err("the service returned an error".to_owned()) };
        // An inner lock layer has refused to start new work for a client that is gone.
        if let Some(Rejection::Disconnected) = response.extensions().get() {
            return Ok(DetachedOutcome::Rejected);
        }
        let status = response.status();
        match grpc_status(response) {
            // UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS: the
            // codes that correspond to HTTP's 5xx.
            Some(code @ ("2" | "4" | "12" | "13" | "14" | "15")) => Err(format!("grpc-status {code}")),
            Some(code) if code != "0" => Ok(DetachedOutcome::Rejected),
            _ if status.is_server_error() => Err(status.to_string()),
            _ if status.is_client_error() => Ok(DetachedOutcome::Rejected),
            _ => Ok(DetachedOutcome::Succeeded),
        }
    }
}

/// Runs the rest of a handler, and drops its response.
pub(super) fn finish<F>(mut handler: Work<F>) -> BoxFuture<'static, ()>
where
    F: Future<Output: HandlerResult> + Unpin + Send + 'static,
{
    // The handler is counted when its task ends or is dropped.
    let initial = (Arc::clone(handler.scope()), DetachedOutcome::Abandoned);
    let counted = DropGuard::new(initial, |(scope, outcome)| scope.metrics().detached_handler_ended(outcome));
    Box::pin(async move {
        let mut counted = counted;
        let (scope, outcome) = &mut *counted;
        let lock = scope.holds().first().map(|hold| &**hold);
        match AssertUnwindSafe(&mut handler).catch_unwind().await {
            Ok(Ok(result)) => {
                *outcome = result.outcome().unwrap_or_else(|reason| {
                    let details =
                        Details { key: lock.map(Hold::key), reason: Some(&reason), ..Details::default() };
                    scope.metrics().log().write(Event::DetachedFailed, details);
                    DetachedOutcome::Failed
                });
            }
            Ok(Err(_stopped)) => {
                *outcome = DetachedOutcome::Stopped;
                if let Some(lost) = scope.lost_lock() {
                    lost.handler_aborted();
                }
            }
            Err(panic) => {
                *outcome = DetachedOutcome::Panicked;
                log_panic(lock, &*panic);
                resume_unwind(panic);
            }
        }
    })
}

/// The log line suggests the usual cause, which is otherwise hard to diagnose: the handler read a
/// task-local that its background task did not inherit.
fn log_panic(hold: Option<&Hold>, panic: &(dyn Any + Send)) {
    let lock = hold.map(|hold| (hold.metrics(), hold.key()));
    PANICS.log(|suppressed| {
        tracing::error!(
            lock = lock.map(|(metrics, _)| metrics.name()),
            key = lock.map(|(metrics, key)| tracing::field::debug(metrics.key_display().show(key))),
            panic = text_of_panic(panic),
            suppressed,
            "handler panicked after its client had disconnected. After a disconnect, the handler moves to \
             a new task and loses the task-locals of outer layers. If it needs one, set that task-local \
             inside the LockLayer"
        );
    });
}
