//! Finishes a handler whose client has disconnected, and reports how it ends. No client or outer
//! layer is left to see its result.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::FutureExt;
use http::Response;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::locks::RequestLocks;
use crate::clock::Clock;
use crate::http::rejection::Rejection;
use crate::lock::{HeldLock, KeptLock};
use crate::telemetry::{DetachedOutcome, Details, Event, LockMetrics, Throttle};

/// Users filter their logs by this target, so it stays the same even if the module moves.
const LOG_TARGET: &str = "tower_redis_lock::http::request::run_to_end";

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
        match response.headers().get("grpc-status").and_then(|code| code.to_str().ok()) {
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

/// Keeps the locks of a detached handler, and counts the handler when it is dropped.
pub(super) struct Detached {
    locks: RequestLocks,
    metrics: LockMetrics,
    outcome: DetachedOutcome,
    _delays_drain: Option<TaskTrackerToken>,
}

impl Detached {
    pub(super) fn new(locks: RequestLocks, metrics: LockMetrics, task: Option<TaskTrackerToken>) -> Self {
        Self { locks, metrics, outcome: DetachedOutcome::Abandoned, _delays_drain: task }
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        self.metrics.detached_handler_ended(self.outcome);
    }
}

/// Runs the rest of a handler, and drops its response.
///
/// Do not reorder the parameters. If the runtime shuts down before the first poll, they are dropped
/// in declaration order, and the handler must be dropped before its locks.
pub(super) async fn finish<F: Future<Output: HandlerResult>>(handler: F, mut detached: Detached) {
    let Detached { locks, metrics, outcome, .. } = &mut detached;
    let lock = locks.locks.first().map(KeptLock::held);
    match AssertUnwindSafe(locks.run(handler)).catch_unwind().await {
        Ok(Ok(result)) => {
            *outcome = result.outcome().unwrap_or_else(|reason| {
                let details =
                    Details { key: lock.map(HeldLock::key), reason: Some(&reason), ..Details::default() };
                metrics.log().write(Event::DetachedFailed, details);
                DetachedOutcome::Failed
            });
        }
        Ok(Err(_lost)) => {
            *outcome = DetachedOutcome::Stopped;
            locks.handler_aborted();
        }
        Err(panic) => {
            *outcome = DetachedOutcome::Panicked;
            log_panic(lock, &*panic);
            resume_unwind(panic);
        }
    }
}

/// The log line suggests the usual cause, which is otherwise hard to diagnose: the handler read a
/// task-local that its background task did not inherit.
fn log_panic(held: Option<&HeldLock>, panic: &(dyn Any + Send)) {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str));
    let lock = held.map(|held| (&held.hold().context().metrics, held.key()));
    PANICS.log(|suppressed| {
        tracing::error!(
            target: LOG_TARGET,
            lock = lock.map(|(metrics, _)| metrics.name()),
            key = lock.map(|(metrics, key)| tracing::field::debug(metrics.key_display().show(key))),
            panic = text,
            suppressed,
            "handler panicked after its client had disconnected. After a disconnect, the handler moves to \
             a new task and loses the task-locals of outer layers. If it needs one, set that task-local \
             inside the LockLayer"
        );
    });
}
