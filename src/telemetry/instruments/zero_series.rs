//! Registers every series at zero.
//!
//! Prometheus sees no increase in a counter whose first sample is already 1, so without an initial
//! zero the first lost lock would trigger no alert. If a recorder is installed later, the series
//! are registered with it at the next event.

use std::time::Duration;

use metrics::Unit;

use crate::telemetry::names::*;
use crate::telemetry::recorder::series_key::{counter, gauge, histogram};
use crate::telemetry::recorder::versions::with_recorder;

/// Gives the current recorder the descriptions of all metrics.
fn describe() {
    for &Metric { name, kind, help, .. } in CATALOGUE {
        let unit = name.ends_with("_seconds").then_some(Unit::Seconds);
        with_recorder(|recorder, _| match kind {
            Kind::Counter => recorder.describe_counter(name.into(), unit, help.into()),
            Kind::Gauge => recorder.describe_gauge(name.into(), unit, help.into()),
            Kind::Histogram => recorder.describe_histogram(name.into(), unit, help.into()),
        });
    }
}

/// Creates the series for one lock name or store, at zero. `subject` and `value` are the label that
/// identifies it, such as `lock="orders"`. Each metric that `is_wanted` accepts gets one series for
/// every combination of its other labels.
fn register(subject: &'static str, value: &'static str, is_wanted: impl Fn(&str) -> bool) {
    describe();
    for metric in CATALOGUE.iter().filter(|metric| metric.subject == subject && is_wanted(metric.name)) {
        let mut series = vec![vec![(subject, value)]];
        for &(label, values) in metric.labels {
            let with = |value| series.iter().map(move |labels| [labels, &[(label, value)][..]].concat());
            series = values().into_iter().flat_map(with).collect();
        }
        for labels in series {
            match metric.kind {
                Kind::Counter => counter(metric.name, &labels).increment(0),
                Kind::Gauge => gauge(metric.name, &labels).increment(0),
                Kind::Histogram => drop(histogram(metric.name, &labels)),
            }
        }
    }
}

/// Registers all series for a lock name, except the leader and job metrics.
pub(crate) fn register_lock(lock: &'static str, ttl: Duration, max_wait: Duration) {
    let special = [LEADER, JOB_RUNS, JOB_MISSED_TICKS, JOB_LAST_SUCCESS, JOB_DEADLINE, JOB_PERIOD];
    register("lock", lock, |name| !special.contains(&name));
    gauge(BUILD_INFO, &[("version", env!("CARGO_PKG_VERSION"))]).set(1);
    gauge(LEASE_TTL, &[("lock", lock)]).set(ttl.as_secs_f64());
    gauge(ACQUIRE_TIMEOUT, &[("lock", lock)]).set(max_wait.as_secs_f64());
}

/// Registers the leader gauge. Call this only for lock names used in leader election: for any other
/// name, the gauge would stay at zero and trigger the alert for a missing leader.
pub(crate) fn register_leader(lock: &'static str) {
    gauge(LEADER, &[("lock", lock)]).increment(0);
}

/// Creates the series of one job counter. The gauges of jobs are not created in advance, because a
/// deadline of zero means 1970, and the job would look overdue.
pub(crate) fn register_job_counter(lock: &'static str, counter: &str) {
    register("lock", lock, |name| name == counter);
}

/// Initializes a store's metrics to zero, except `STORE_UP` and `WATCH_UP`. For these, zero would
/// mean that the store or its change notification channel is down.
pub(crate) fn register_store(store: &'static str) {
    register("store", store, |name| ![STORE_UP, WATCH_UP].contains(&name));
}
