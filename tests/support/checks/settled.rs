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

/// Asserts that each remaining lock key expires within `ttl`. Call it when no request is running.
pub async fn check_no_orphans(redis: &RedisServer, ttl: Duration) {
    for (key, pttl) in redis.order_locks().await {
        assert_ne!(pttl, -1, "{key} has no expiry");
        assert!(pttl <= ttl.as_millis() as i64, "{key} lives {pttl} ms longer");
    }
    eventually("the last lock key to expire", ttl + secs(1), async || redis.order_locks().await.is_empty())
        .await;
}
