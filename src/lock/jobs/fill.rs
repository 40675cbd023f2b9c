//! Runs the fill of a cache.

use std::panic::resume_unwind;
use std::pin::pin;
use std::thread::panicking;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio::time::timeout;
use tracing::Instrument;

use crate::error::LostReason;
use crate::lock::hold::HeldLock;

/// A fill is not reported as slow before this time, however short `max_wait` is.
const SLOW: Duration = Duration::from_secs(1);

/// Logs a fill that has not returned.
struct Running<'a>(Option<&'a HeldLock>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // A loss is logged by the lock.
        if let Some(held) = self.0.filter(|held| held.lost_reason().is_none()) {
            let metrics = &held.hold().context().metrics;
            if panicking() { metrics.fill_failed(held.key()) } else { metrics.fill_dropped(held.key()) }
        }
    }
}

/// Runs `fill`, and logs why its waiters may get no value.
pub(super) async fn reported<T, E>(
    held: &HeldLock,
    fill: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let (metrics, mut running, mut fill) = (&held.hold().context().metrics, Running(Some(held)), pin!(fill));
    let result = match timeout(held.settings().max_wait().max(SLOW), &mut fill).await {
        Ok(result) => result,
        Err(_) => {
            metrics.fill_is_slow(held.key());
            fill.await
        }
    };
    running.0.take();
    result.inspect_err(|_| metrics.fill_failed(held.key()))
}

/// Runs the fill as a task with a share of the lock, for up to `limit`.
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
    let share = held.keep().ok_or_else(|| held.lost_reason().unwrap_or(LostReason::Expired))?;
    let fill = fill(held);
    let task = async move {
        let held = share.held();
        let mut work = pin!(held.run_as_set(reported(held, fill)));
        timeout(limit, &mut work).await.unwrap_or_else(|_| Err(held.hold().lost_now(LostReason::MaxHold)))
    };
    match Handle::current().spawn(task.in_current_span()).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => Err(LostReason::Drained),
    }
}
