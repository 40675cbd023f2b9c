//! A lock that is handed over to a waiter whose future is no longer polled is revoked.

use std::pin::pin;
use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::ms;
use test_support::guards::Guards;
use tokio::time::{sleep, timeout};
use tower_redis_lock::Locker;

/// The holder of `own` releases 300 ms after the last poll of a waiter. `next` must get the lock within `bound`.
pub(crate) async fn check_is_revoked(own: &Locker, max_wait: Duration, next: &Locker, bound: Duration) {
    let key = key("k");
    let holder = own.acquire_unsupervised(&key).await.unwrap();
    let mut waiter = pin!(own.guard_within(&key, max_wait));
    timeout(ms(10), &mut waiter).await.unwrap_err();
    sleep(ms(300)).await;
    let _fails_if_the_reply_is_lost = holder.release().await;

    let guard = next.guard_within(&key, bound).await.expect("the lock is free for others");
    // A waiter that is polled again must not use the lock that was revoked.
    let late = timeout(ms(100), waiter).await;
    assert!(!matches!(late, Ok(Ok(_))), "two holders: {late:?}");
    guard.release().await.unwrap();
}
