//! Prometheus puts a quantile near the end of its bucket, so the edges decide what a dashboard shows.

use tower_redis_lock::LockSettings;
use tower_redis_lock::telemetry::names::{ACQUIRE_BUCKETS, STORE_BUCKETS};

#[test]
fn histograms_have_a_bucket_edge_within_10_percent_above_each_default_timeout() {
    let defaults = LockSettings::builder().build().unwrap();
    for (edges, limit) in [
        (ACQUIRE_BUCKETS, defaults.max_wait()),
        (ACQUIRE_BUCKETS, defaults.command_timeout()),
        (STORE_BUCKETS, defaults.command_timeout()),
    ] {
        let limit = limit.as_secs_f64();
        let shown = edges.iter().find(|edge| **edge > limit).unwrap();
        assert!(*shown <= limit * 1.1, "{limit} s is shown as {shown} s");
    }
}
