//! Has `metrics` 0.24, and keeps exporter 0.18 for its HTTP listener, whose port is the argument.

mod service;

use metrics_exporter_prometheus::PrometheusBuilder;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let port: u16 = std::env::args().nth(1).ok_or("no port")?.parse()?;
    let builder = PrometheusBuilder::new().with_http_listener(([127, 0, 0, 1], port));
    tower_redis_lock::with_buckets!(builder)?.install()?;
    service::count_stock();
    service::serve(service::orders()?.0).await
}
