//! Has `metrics` 0.24 or 0.25, and calls `install`. The arguments are the steps of its start, in their order.

mod service;

use axum::Router;
use metrics_exporter_prometheus::PrometheusBuilder;
use tower_redis_lock::telemetry::prometheus::{install, install_with};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut app = Router::new();
    for step in std::env::args().skip(1) {
        match step.as_str() {
            "install" => app = app.route_service("/metrics", install()?),
            "install-with" => app = app.route_service("/metrics", install_with(PrometheusBuilder::new())?),
            "own-recorder" => drop(PrometheusBuilder::new().install_recorder()?),
            "locker" => app = app.merge(service::orders()?.0),
            "record" => service::count_stock(),
            "record-in-a-task" => tokio::spawn(async { service::count_stock() }).await?,
            _ => return Err(format!("no step {step}").into()),
        }
    }
    service::serve(app).await
}
