//! Runs a *fill*: the user's function that computes a missing cache value.

use std::panic::resume_unwind;
use std::pin::pin;
use std::thread::panicking;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio::time::timeout;
use tracing::Instrument;

use crate::error::LostReason;
use crate::lock::{Cuttable, HeldLock, boxed_work};
use crate::telemetry::Event;

/// A cache fill is logged as slow after this duration or `max_wait`, whichever is longer. The value
/// matches the default `max_wait`.
const SLOW_FILL_AFTER: Duration = Duration::from_secs(1);

/// A drop guard that logs if the cache fill panics or is cancelled before it returns.
struct Running<'a>(Option<&'a HeldLock>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // If the lock was lost, log nothing here. The loss has been logged already, and is usually
        // the reason why the fill is dropped.
        if let Some(held) = self.0.filter(|held| held.lost_reason().is_none()) {
            log(held, if panicking() { Event::FillFailed } else { Event::FillDropped });
        }
    }
}

fn log(held: &HeldLock, event: Event) {
    held.hold().context().metrics.log().of_key(event, held.key());
}

/// Runs `fill`, and logs a warning if it is slow, fails or is cancelled. Each of these delays the
/// other callers that are waiting for the value.
pub(super) async fn reported<T, E>(
    held: &HeldLock,
    fill: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut running = Running(Some(held));
    let mut fill = pin!(fill);
    let result = match timeout(held.settings().max_wait().max(SLOW_FILL_AFTER), &mut fill).await {
        Ok(result) => result,
        Err(_) => {
            log(held, Event::FillIsSlow);
            fill.await
        }
    };
    running.0.take();
    // Log the failure here. The error is returned only to the caller that started the fill, and
    // that caller may have been cancelled.
    result.inspect_err(|_| log(held, Event::FillFailed))
}

/// Runs `fill` in a spawned task, with `limit` as its timeout. The task keeps running and holding
/// the lock even if the calling future is dropped.
pub(super) async fn to_end<T, E, F>(
    held: HeldLock,
    limit: Duration,
    fill: impl FnOnce(HeldLock) -> F,
) -> Result<Result<T, E>, LostReason>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: Send + 'static,
{
    // Give the task shared ownership of the lock, so that dropping the caller does not release it.
    // `add_reference` cannot fail here, because the caller still holds the guard.
    let reference = held.hold().add_reference().ok_or(LostReason::Expired)?;
    let fill = boxed_work(|| fill(held.clone()));
    let task = async move {
        let held = reference.held();
        let mut work = pin!(held.guarded(reported(held, fill)));
        timeout(limit, &mut work).await.unwrap_or_else(|_| Err(held.hold().lose(LostReason::MaxHold)))
    };
    match Handle::current()
        .spawn(Cuttable::detached([held.hold()], task).in_current_span())
        .await
        .map_err(JoinError::try_into_panic)
    {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The task was cancelled, which happens only when the runtime shuts down. Report this as
        // `Drained`, like other work that is stopped by a shutdown.
        Err(Err(_)) => Err(LostReason::Drained),
    }
}
