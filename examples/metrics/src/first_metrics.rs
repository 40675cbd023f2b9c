use axum::Router;
use tower_redis_lock::telemetry::prometheus::install;

pub fn with_metrics(app: Router) -> Result<Router, Box<dyn std::error::Error>> {
    Ok(app.route_service("/metrics", install()?))
}
