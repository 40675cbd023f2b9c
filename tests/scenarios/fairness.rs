//! A lock that one process acquires continuously is still available to others.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::Locker;

/// How the clients of the busy process wait. All try again as soon as the lock is released or was refused.
pub(crate) const PATIENT: Duration = secs(60);
pub(crate) const NEVER_WAITS: Duration = ms(0);
/// Has often given up by the time when the lock is handed over to it.
pub(crate) const WAITS_FOR_A_MILLISECOND: Duration = ms(1);

pub(crate) fn busy_client(locker: &Locker, max_wait: Duration) -> Running<()> {
    let locker = locker.clone();
    Running::start(async move {
        loop {
            if let Ok(guard) = locker.guard_within(&key("k"), max_wait).await {
                sleep(ms(if max_wait == PATIENT { 1 } else { 5 })).await;
                // On a busy machine, the answer can be late. Then the release continues in the background.
                let _late = guard.release().await;
            } else {
                sleep(ms(1)).await;
            }
        }
    })
}

/// Acquires the lock `turns` times. Returns the longest wait.
pub(crate) async fn longest_wait(locker: &Locker, turns: usize) -> Duration {
    let mut longest = ms(0);
    for _ in 0..turns {
        let start = Instant::now();
        let guard = locker.guard_within(&key("k"), secs(20)).await.expect("the lock");
        longest = longest.max(start.elapsed());
        sleep(ms(1)).await;
        let _late = guard.release().await;
    }
    longest
}
