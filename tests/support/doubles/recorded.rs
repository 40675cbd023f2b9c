//! Records the metrics of one test, with a recorder for its thread.

use metrics::LocalRecorderGuard;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tower_redis_lock::telemetry::names::{ACQUISITIONS, HELD, RELEASES, WAITING};
use tower_redis_lock::with_buckets;

use crate::checks::eventually::{eventually, secs};
use crate::checks::metrics_text::Metrics;

/// Records everything on this thread until it is dropped. For lockers whose keeper is a task.
pub struct Recorded {
    handle: PrometheusHandle,
    _recording: LocalRecorderGuard<'static>,
}

impl Recorded {
    pub fn start() -> Self {
        let recorder = with_buckets!(PrometheusBuilder::new()).unwrap().build_recorder();
        let handle = recorder.handle();
        // Leaked, because the crate recognises a recorder by its address, which must not be used again.
        let recorder = Box::leak(Box::new(recorder));
        Self { handle, _recording: metrics::set_default_local_recorder(recorder) }
    }

    /// The metrics in the text format.
    pub fn text(&self) -> String {
        self.handle.render()
    }

    /// The parsed metrics.
    pub fn metrics(&self) -> Metrics {
        Metrics::parse(&self.text())
    }

    /// The sum of all series with this name that have at least these labels.
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        // Parses only this metric, because tests call this in a loop.
        let text = self.text();
        let lines: Vec<_> = text.lines().filter(|line| line.starts_with(name)).collect();
        Metrics::parse(&lines.join("\n")).sum(name, labels)
    }

    /// Number of acquisitions with this outcome.
    pub fn acquisitions(&self, outcome: &str) -> f64 {
        self.sum(ACQUISITIONS, &[("outcome", outcome)])
    }

    /// Number of holds that ended with this outcome.
    pub fn releases(&self, outcome: &str) -> f64 {
        self.sum(RELEASES, &[("outcome", outcome)])
    }

    /// Asserts that no request waits, no lock is held, each acquisition was counted once and each hold has ended
    /// once.
    pub async fn check_settled(&self, acquisitions: usize) {
        for gauge in [HELD, WAITING] {
            eventually(&format!("{gauge} to be 0"), secs(10), async || self.sum(gauge, &[]) == 0.0).await;
        }
        let metrics = self.metrics();
        for gauge in [HELD, WAITING] {
            assert!(metrics.non_zero(gauge).is_empty(), "{:?}", metrics.non_zero(gauge));
        }
        let counted = metrics.sum(ACQUISITIONS, &[]);
        assert_eq!(counted, acquisitions as f64, "{:?}", metrics.non_zero(ACQUISITIONS));
        let granted = metrics.sum(ACQUISITIONS, &[("outcome", "acquired")]);
        assert_eq!(metrics.sum(RELEASES, &[]), granted, "{:?}", metrics.non_zero(RELEASES));
    }
}
