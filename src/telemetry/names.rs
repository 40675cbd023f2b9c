//! The name of every metric, and the bucket edges of the histograms.
//!
//! The names are exported as they are: they contain the prefix, the base unit and `_total`. The label `lock` is the
//! locker's name, `store` the store's. The [catalogue](crate::guide::catalogue) lists the values of the other labels.

use super::labels::*;
use crate::store::{Operation, StoreErrorKind};

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// The name of a label, and all its values.
type FixedLabel = (&'static str, fn() -> Vec<&'static str>);

pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// The name of the first label: `lock`, `store` or `version`. Unlike the values of `labels`,
    /// its values are not a fixed list.
    pub(super) subject: &'static str,
    pub(super) labels: &'static [FixedLabel],
    pub(super) help: &'static str,
}

impl Metric {
    pub(super) fn label_names(&self) -> impl Iterator<Item = &'static str> {
        [self.subject].into_iter().chain(self.labels.iter().map(|&(label, _)| label))
    }
}

/// Defines a documented constant for each metric, and the list that registers and describes them.
macro_rules! catalogue {
    ($($id:ident = $name:literal, $kind:ident($subject:ident $(, $label:ident: $values:ty)*), $help:literal;)+) => {
        $(
            #[doc = concat!(stringify!($kind), " {", stringify!($subject $(, $label)*), "}: ", $help)]
            pub const $id: &str = $name;
        )+

        pub(super) const CATALOGUE: &[Metric] = &[$(Metric {
            name: $name,
            kind: Kind::$kind,
            subject: stringify!($subject),
            labels: &[$((stringify!($label), || <$values>::ALL.iter().map(|value| value.as_str()).collect())),*],
            help: $help,
        }),+];
    };
}

catalogue! {
    CALLS = "tower_lock_calls_total", Counter(lock, outcome: AcquisitionOutcome),
        "Lock requests, each counted once even if it has several keys. outcome=\"skipped\" means the work was left to another caller. outcome=\"cancelled\" means the caller stopped waiting or a shutdown began. Excludes scheduled jobs, leader elections and cache hits.";
    ACQUISITIONS = "tower_lock_acquisitions_total", Counter(lock, outcome: AcquisitionOutcome),
        "Lock acquisitions, successful or not, counted once per key. Excludes the store errors of scheduled jobs and leader elections. outcome=\"skipped\" means the work was left to another caller.";
    ACQUIRE_DURATION = "tower_lock_acquire_duration_seconds", Histogram(lock, outcome: AcquisitionOutcome),
        "How long a request or call took to acquire all its locks, or to give up. Excludes scheduled jobs and leader elections.";
    CONTENTION = "tower_lock_contention_total", Counter(lock),
        "Lock acquisitions that found the lock busy, even if they later succeeded.";
    WAITING = "tower_lock_waiting", Gauge(lock),
        "Lock acquisitions currently in progress in this process.";
    QUEUE_DEPTH = "tower_lock_queue_depth", Histogram(lock),
        "Number of requests ahead of each newly queued request in this process, including the lock's holder.";
    WAKEUPS = "tower_lock_wakeups_total", Counter(lock, cause: WakeCause),
        "How many times a waiting request woke up to try its lock again, by cause.";
    HANDOVERS = "tower_lock_handovers_total", Counter(lock),
        "Locks passed directly to a waiter of this process, without a release in between.";
    KEYS_WITHOUT_EXPIRY = "tower_lock_keys_without_expiry_total", Counter(lock),
        "Attempts to acquire a lock that failed because another program set its key without a TTL.";
    ACQUIRE_TIMEOUT = "tower_lock_acquire_timeout_seconds", Gauge(lock),
        "How long a request may wait for its lock: the max_wait of one layer or locker with this name, usually the first that was used.";
    HELD = "tower_lock_held", Gauge(lock),
        "Locks that this process holds.";
    OLDEST_HOLD = "tower_lock_oldest_hold_seconds", Gauge(lock),
        "Age of the oldest lock that this process holds, updated at each renewal; 0 if no held lock has been renewed. Excludes leader elections.";
    HOLD_DURATION = "tower_lock_hold_duration_seconds", Histogram(lock),
        "How long locks were held before they were released or lost. Excludes leader elections.";
    LEASE_TTL = "tower_lock_lease_ttl_seconds", Gauge(lock),
        "The configured TTL: how long a lock lasts unless it is renewed.";
    RENEWALS = "tower_lock_renewals_total", Counter(lock, outcome: RenewalOutcome),
        "Attempts to renew a lock, by outcome.";
    RENEWAL_MARGIN = "tower_lock_renewal_margin_ratio", Histogram(lock),
        "Fraction of the TTL (0 to 1) that was left when a lock was renewed. Near 0, the lock almost expired.";
    LOST = "tower_lock_lost_total", Counter(lock, reason: CountedLoss),
        "Locks lost while they were held. A loss that only the release finds also counts as a release with outcome=\"not_owned\", so do not add the two metrics.";
    HANDLERS_ABORTED = "tower_lock_handlers_aborted_total", Counter(lock),
        "Handlers stopped because their lock was lost.";
    HANDLERS_CANCELLED = "tower_lock_handlers_cancelled_total", Counter(lock),
        "Handlers with OnDisconnect::Stop that a client disconnect or an outer timeout cancelled while they held a lock.";
    HANDLERS_DETACHED = "tower_lock_handlers_detached_total", Counter(lock, outcome: DetachedOutcome),
        "Handlers that kept running after their client disconnected, counted when they end. Outcomes include \"rejected\" (4xx response), \"failed\" (5xx response or error), \"stopped\" (lock lost) and \"abandoned\" (runtime shut down first).";
    RELEASES = "tower_lock_releases_total", Counter(lock, outcome: ReleaseOutcome),
        "Lock releases by outcome, counted once per lock. outcome=\"skipped\" means the lock was already lost or left to expire.";
    CLEANUPS = "tower_lock_cleanups_total", Counter(lock, outcome: CleanupOutcome),
        "Attempts to remove a lock possibly left behind by a Redis command that got no reply. outcome=\"dropped\" means the cleanup queue was full.";
    FORCED_RELEASES = "tower_lock_forced_releases_total", Counter(lock, outcome: ForcedReleaseOutcome),
        "Attempts to release a lock with force_release, by outcome.";
    LEADER = "tower_lock_leader", Gauge(lock),
        "1 while this process is the leader, otherwise 0. Absent until run_as_leader is first called.";
    JOB_RUNS = "tower_lock_job_runs_total", Counter(lock, outcome: RunOutcome),
        "Job runs and leader terms that have ended in this process, by outcome. outcome=\"stopped\" means a lost lock, cancellation or shutdown interrupted the run.";
    JOB_MISSED_TICKS = "tower_lock_job_missed_ticks_total", Counter(lock),
        "Scheduled runs that passed their start deadline without succeeding. Several instances can count the same run, so do not sum across instances.";
    JOB_LAST_SUCCESS = "tower_lock_job_last_success_timestamp_seconds", Gauge(lock),
        "When a scheduled job's latest successful run (on any instance) was due; 0 if none is known.";
    JOB_DEADLINE = "tower_lock_job_deadline_timestamp_seconds", Gauge(lock),
        "Time by which a scheduled job's oldest pending run must start; +Inf if the job has ended. For jobs with several keys (such as tenants), all job gauges describe the most urgent key.";
    JOB_PERIOD = "tower_lock_job_period_seconds", Gauge(lock),
        "Interval between a scheduled job's runs, measured from its oldest pending run to the next.";
    BYPASSED = "tower_lock_bypassed_total", Counter(lock, reason: BypassReason),
        "Requests that ran without a lock.";
    REJECTIONS = "tower_lock_rejections_total", Counter(lock, status: RejectionStatus),
        "Requests that the lock layer answered with an error, by HTTP status.";
    STORE_UP = "tower_lock_store_up", Gauge(store),
        "0 once this process has found the lock store unusable for a second, otherwise 1. With a dead store, the gauge stays 1 until the process next tries to acquire a lock.";
    STORE_ERRORS = "tower_lock_store_errors_total",
        Counter(store, operation: Operation, kind: StoreErrorKind),
        "Failed store operations.";
    STORE_OPERATION_DURATION = "tower_lock_store_operation_duration_seconds",
        Histogram(store, operation: Operation, outcome: OperationOutcome),
        "Duration of one store operation.";
    STORE_RECONNECTS = "tower_lock_store_reconnects_total", Counter(store),
        "Reconnections to the lock store, after a connection broke or the master changed.";
    STORE_DELAYED = "tower_lock_store_delayed_acquisitions_total", Counter(store),
        "Lock acquisitions delayed by up to 0.5 s as a precaution, because Redis may have restarted or failed over.";
    WATCH_UP = "tower_lock_watch_up", Gauge(store),
        "1 while the store sends notifications of key changes, 0 while this process polls instead. NaN while the connection for notifications is closed and not needed, except that a failure reports 0 for at least a minute.";
    BUILD_INFO = "tower_lock_build_info", Gauge(version),
        "Always 1; the label contains the version of the crate.";
}

/// The names of a metric's labels, for registries that need them in advance, such as that of the
/// `prometheus` crate. Empty if this crate has no such metric.
pub fn label_names(metric: &str) -> Vec<&'static str> {
    let Some(metric) = CATALOGUE.iter().find(|known| known.name == metric) else { return Vec::new() };
    metric.label_names().collect()
}

/// Bucket edges of [`ACQUIRE_DURATION`]. 0.25 is the edge of the latency objective. Other edges are
/// just above usual time limits, so that a wait of 1.002 s is not shown as 2.5 s. A percentile
/// above the last edge is shown as 66 s.
pub const ACQUIRE_BUCKETS: &[f64] = &[
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.55, 0.75, 1.0, 1.1, 1.5, 2.5, 3.5,
    5.0, 5.5, 10.0, 11.0, 22.0, 33.0, 66.0,
];
/// Bucket edges of [`HOLD_DURATION`].
pub const HOLD_BUCKETS: &[f64] =
    &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0];
/// Bucket edges of [`STORE_OPERATION_DURATION`]: Redis answers in well under a millisecond.
pub const STORE_BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.55, 1.0];
/// Bucket edges of [`RENEWAL_MARGIN`].
pub const MARGIN_BUCKETS: &[f64] = &[0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9];
/// Bucket edges of [`QUEUE_DEPTH`].
pub const QUEUE_BUCKETS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// Every histogram with its bucket edges.
pub const BUCKETS: [(&str, &[f64]); 5] = [
    (QUEUE_DEPTH, QUEUE_BUCKETS),
    (ACQUIRE_DURATION, ACQUIRE_BUCKETS),
    (HOLD_DURATION, HOLD_BUCKETS),
    (RENEWAL_MARGIN, MARGIN_BUCKETS),
    (STORE_OPERATION_DURATION, STORE_BUCKETS),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn row(Metric { name, kind, subject, labels, help }: &Metric) -> String {
        let labels = labels.iter().map(|(label, values)| format!("; `{label}`: {}", values().join(", ")));
        let (kind, labels) = (format!("{kind:?}").to_lowercase(), labels.collect::<String>());
        format!("| `{name}` | {kind} | `{subject}`{labels} | {help} |\n")
    }

    #[test]
    fn metrics_guide_lists_every_metric_of_the_catalogue() {
        let table: String = CATALOGUE.iter().map(row).collect();
        let guide = include_str!("../../reference/catalogue.md").replace('\r', "");
        assert!(
            guide.contains(&format!("--- |\n{table}\n")),
            "put this into reference/catalogue.md:\n{table}"
        );
    }
}
