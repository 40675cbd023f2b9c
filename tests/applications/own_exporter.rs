//! Has `metrics` 0.24 or 0.25, its own exporter 0.19, and the default features of the lock.

mod service;

use axum::routing::get;
use metrics_exporter_prometheus::PrometheusBuilder;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (app, locker) = service::orders()?;
    let builder = tower_redis_lock::with_buckets!(PrometheusBuilder::new())?;
    let handle = builder.install_recorder()?;
    locker.register_metrics();
    service::count_stock();
    service::serve(app.route("/metrics", get(move || async move { handle.render() }))).await
}
