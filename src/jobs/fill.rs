//! Runs a *fill*: the user's function that computes a missing cache value.

use std::convert::Infallible;
use std::future::pending;
use std::mem::DropGuard;
use std::pin::Pin;
use std::thread::panicking;
use std::time::Duration;

use tokio::time::sleep;

use crate::error::LostReason;
use crate::lock::HeldLock;
use crate::telemetry::Event;

/// A cache fill that outlasts a chosen `max_wait` is logged as slow, but not before this duration.
const SLOW_FILL_AFTER: Duration = Duration::from_secs(1);

fn log(held: &HeldLock, event: Event) {
    held.hold().metrics().log().of_key(event, held.key());
}

/// Runs `fill`, and logs a warning if it is slow, fails or is cancelled. Each of these delays the
/// other callers that are waiting for the value.
pub(super) async fn reported<T, E>(
    held: HeldLock,
    fill: Pin<Box<impl Future<Output = Result<T, E>>>>,
) -> Result<Result<T, E>, LostReason> {
    let unfinished = DropGuard::new(&held, |held| {
        // A loss has been logged already, and is usually the reason why the fill is dropped.
        if held.lost_reason().is_none() {
            log(held, if panicking() { Event::FillFailed } else { Event::FillDropped });
        }
    });
    let result = tokio::select! {
        biased;
        result = fill => result,
        reason = until_max_hold(&held) => return Err(reason),
        never = report_if_slow(&held) => match never {},
    };
    DropGuard::dismiss(unfinished);
    // Log the failure here. The error is returned only to the caller that started the fill, and
    // that caller may have been cancelled.
    Ok(result.inspect_err(|_| log(&held, Event::FillFailed)))
}

/// `max_hold` stops a fill even with `OnLost::Notify`, and even after another loss.
async fn until_max_hold(held: &HeldLock) -> LostReason {
    let reason = held.lost().await;
    sleep(held.hold().until_max_hold()).await;
    reason
}

async fn report_if_slow(held: &HeldLock) -> Infallible {
    sleep(held.settings().max_wait().max(SLOW_FILL_AFTER)).await;
    if held.settings().is_max_wait_chosen() {
        log(held, Event::FillIsSlow);
    }
    pending().await
}
