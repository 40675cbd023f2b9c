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
use crate::lock::HeldLock;
use crate::telemetry::Event;

/// A cache fill is logged as slow once it exceeds both `max_wait` and this duration, which equals
/// the default `max_wait`.
const SLOW: Duration = Duration::from_secs(1);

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

/// Runs `fill`, and logs if it is slow, fails or is dropped, because other callers are waiting for
/// its value.
pub(super) async fn reported<T, E>(
    held: &HeldLock,
    fill: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut running = Running(Some(held));
    let mut fill = pin!(fill);
    let result = match timeout(held.settings().max_wait().max(SLOW), &mut fill).await {
        Ok(result) => result,
        Err(_) => {
            log(held, Event::FillIsSlow);
            fill.await
        }
    };
    running.0.take();
    // The error is logged, because only the caller that started the fill gets it, and that caller
    // may be gone.
    result.inspect_err(|_| log(held, Event::FillFailed))
}

/// Spawns the function that fills the cache as a task, for up to `limit`. The task keeps the lock
/// held, even if its caller is dropped.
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
    // The task gets its own reference to the lock, which keeps it held if the caller is dropped.
    // This cannot fail, because the caller still has the guard.
    let share = held.hold().share().ok_or(LostReason::Expired)?;
    let fill = fill(held);
    let task = async move {
        let held = share.held();
        let mut work = pin!(held.run_as_set(reported(held, fill)));
        timeout(limit, &mut work).await.unwrap_or_else(|_| Err(held.hold().lose(LostReason::MaxHold)))
    };
    match Handle::current().spawn(task.in_current_span()).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The task was cancelled, which happens only when the runtime shuts down. The caller gets
        // the same error as for work that a drain has stopped.
        Err(Err(_)) => Err(LostReason::Drained),
    }
}
