//! Histogram buckets for any version of `metrics-exporter-prometheus`.

/// Sets this crate's histogram buckets on a `PrometheusBuilder` of any version, and returns
/// `Result<PrometheusBuilder, BuildError>`. Other histograms are not changed. Without buckets, the
/// exporter produces summaries, whose quantiles cannot be aggregated across instances.
///
/// The macro does not require a Cargo feature. It expands to code that uses your own
/// `metrics_exporter_prometheus`, which must be a direct dependency under that name.
///
/// **The exporter must match your version of `metrics`, or it silently drops your own series.** Exporter
/// 0.19 needs `metrics` 0.25, and 0.18 needs 0.24. `telemetry::prometheus::install_with` exports both.
///
/// ```
/// use metrics_exporter_prometheus::PrometheusBuilder;
///
/// let recorder = tower_redis_lock::with_buckets!(PrometheusBuilder::new())?.build_recorder();
/// # Ok::<_, metrics_exporter_prometheus::BuildError>(())
/// ```
#[macro_export]
macro_rules! with_buckets {
    ($builder:expr) => {
        $crate::telemetry::names::BUCKETS.into_iter().try_fold($builder, |builder, (name, edges)| {
            builder.set_buckets_for_metric(metrics_exporter_prometheus::Matcher::Full(name.into()), edges)
        })
    };
}
