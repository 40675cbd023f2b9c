//! Has `metrics` 0.25, and calls `install`. With the argument `both`, it also has a recorder for 0.25.

mod service;

use axum::routing::get;
use metrics_exporter_prometheus::PrometheusBuilder;
use tower_redis_lock::telemetry::prometheus::install;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (mut app, _) = service::orders()?;
    if std::env::args().any(|argument| argument == "both") {
        let handle = PrometheusBuilder::new().install_recorder()?;
        app = app.route("/own-metrics", get(move || async move { handle.render() }));
    }
    service::serve(app.route_service("/metrics", install()?)).await
}
