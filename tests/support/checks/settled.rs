//! Checks at the end of a test.

use std::time::Duration;

use super::eventually::{eventually, secs};
use crate::processes::orders_process::RunningOrders;
use crate::servers::redis_server::RedisServer;

/// Asserts that a process holds no lock and has no waiting request, by its metrics and its inspection, and that each
/// request for a lock was counted once. `requests` is `None` if the test cannot know their number.
pub async fn check_settled(orders: &RunningOrders, requests: Option<u64>) {
    let gauges = ["tower_lock_held", "tower_lock_waiting"];
    for gauge in gauges {
        eventually(&format!("{gauge} to be 0"), secs(10), async || orders.metric(gauge, &[]).await == 0.0)
            .await;
    }
    eventually("the inspection to be empty", secs(10), async || {
        let shown = orders.inspection().await;
        shown["held_total"] == 0 && shown["waiting_total"] == 0
    })
    .await;
    if let Some(requests) = requests {
        let metrics = orders.metrics().await;
        let name = "tower_lock_acquisitions_total";
        let counted = metrics.sum(name, &[("lock", "orders")]);
        assert_eq!(counted, requests as f64, "requests counted: {:?}", metrics.non_zero(name));
    }
    // For all lock names, because transfers have their own.
    let acquired = orders.metrics().await.sum("tower_lock_acquisitions_total", &[("outcome", "acquired")]);
    let ends = async || orders.metrics().await.sum("tower_lock_releases_total", &[]);
    eventually(&format!("{acquired} holds to end once each"), secs(10), async || ends().await == acquired)
        .await;
}

/// Asserts the reason of each lost lock, sorted.
pub async fn check_lost(orders: &RunningOrders, reasons: &[&str]) {
    // A loss may be counted after its request was answered.
    eventually(&format!("the losses {reasons:?}"), secs(10), async || {
        orders.losses().await.len() >= reasons.len()
    })
    .await;
    assert_eq!(orders.losses().await, reasons);
}

/// Asserts that each remaining lock key has an expiry of at most `ttl`, and is released instead of
/// expiring. Call it as soon as the last request has ended, because it cannot see a key that has
/// already expired.
pub async fn check_no_orphans(redis: &RedisServer, ttl: Duration) {
    // Without an expiry, only a release removes the key, however long a busy machine needs for it.
    for key in locks_that_expire_within(redis, ttl).await {
        let _still_exists: bool = redis.command(&["PERSIST", &key]).await;
    }
    eventually("the last lock to be released", secs(15), async || redis.order_locks().await.is_empty()).await;
}

/// Asserts that each remaining lock key is gone after `ttl`. This passes even if no lock is
/// released, so use it only if the test killed a holder or cut it off from Redis.
pub async fn check_orphans_expire(redis: &RedisServer, ttl: Duration) {
    locks_that_expire_within(redis, ttl).await;
    eventually("the last lock key to expire", ttl + secs(1), async || redis.order_locks().await.is_empty())
        .await;
}

/// Returns all lock keys, and asserts that each has an expiry of at most `ttl`.
async fn locks_that_expire_within(redis: &RedisServer, ttl: Duration) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, pttl) in redis.order_locks().await {
        assert_ne!(pttl, -1, "{key} has no expiry");
        assert!(pttl <= ttl.as_millis() as i64, "{key} lives {pttl} ms longer");
        keys.push(key);
    }
    keys
}
