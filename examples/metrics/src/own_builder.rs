use axum::Router;
use metrics_exporter_prometheus::PrometheusBuilder;
use tower_redis_lock::telemetry::prometheus::install_with;

pub fn with_metrics(app: Router) -> Result<Router, Box<dyn std::error::Error>> {
    let builder = PrometheusBuilder::new().add_global_label("region", "eu"); // your options
    Ok(app.route_service("/metrics", install_with(builder)?))
}
