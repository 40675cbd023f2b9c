use axum::Router;
use axum_prometheus::{PrometheusMetricLayer, utils};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use tower_redis_lock::telemetry::prometheus::install_with;

pub fn with_metrics(app: Router) -> Result<Router, Box<dyn std::error::Error>> {
    let layer = PrometheusMetricLayer::new(); // not `pair()`, which installs a recorder
    let duration = Matcher::Full(utils::requests_duration_name().to_owned());
    let builder =
        PrometheusBuilder::new().set_buckets_for_metric(duration, utils::SECONDS_DURATION_BUCKETS)?;
    Ok(app.layer(layer).route_service("/metrics", install_with(builder)?))
}
