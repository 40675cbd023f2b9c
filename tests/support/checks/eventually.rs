//! Waits until a condition holds, with an upper limit.

use std::time::Duration;

use tokio::time::Instant;

/// Pause between two calls of a probe.
const PAUSE: Duration = Duration::from_millis(10);

/// Calls `probe` until it returns a value, and returns that.
///
/// `bound` only keeps a test from hanging. It is not a requirement on the speed. In a test with
/// paused time, it is paused too, so a busy machine cannot exceed it.
///
/// # Panics
///
/// If the probe returned nothing within `bound`. The message contains `what`.
pub async fn eventually_some<T>(what: &str, bound: Duration, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(start.elapsed() < bound, "waited {:?} for: {what}", start.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
}

/// Like [`eventually_some`], for a condition.
pub async fn eventually(what: &str, bound: Duration, mut probe: impl AsyncFnMut() -> bool) {
    eventually_some(what, bound, async || probe().await.then_some(())).await;
}

/// Awaits a future for at most `bound`, and panics with `what` afterwards.
pub async fn within<F: Future>(what: &str, bound: Duration, future: F) -> F::Output {
    match tokio::time::timeout(bound, future).await {
        Ok(output) => output,
        Err(_) => panic!("did not end within {bound:?}: {what}"),
    }
}

pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}
