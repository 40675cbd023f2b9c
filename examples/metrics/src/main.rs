//! A service with `POST /orders/{id}/ship?work_ms=…` and `/metrics`, set up by one of the recipes.
//!
//! `cargo run -p metrics-recipes -- axum-prometheus`. It reads the environment variables `LISTEN`,
//! `REDIS_URL` (without it, locks are kept in memory) and `LOCK_PARAMETER` (the path parameter in the key).

#[path = "../../common/signals.rs"]
mod signals;

use std::collections::HashMap;
use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::Query;
use axum::routing::{get, post};
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_recipes::{beside_axum_prometheus, first_metrics, own_builder, prometheus_crate};
use prometheus::TextEncoder;
use tower_redis_lock::{LockLayer, LockSettings, Locker, MemoryStore, RedisStore, RouteKey};

const USAGE: &str = "name a recipe (first-metrics, own-builder, axum-prometheus, prometheus-crate), \
    or a mistake that raises an alert (no-buckets, no-recorder)";

async fn ship(Query(query): Query<HashMap<String, u64>>) -> &'static str {
    tokio::time::sleep(Duration::from_millis(query.get("work_ms").copied().unwrap_or(0))).await;
    "shipped\n"
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init(); // logs why requests are refused
    let locker = match env::var("REDIS_URL") {
        Ok(url) => Locker::builder(RedisStore::new(&url)?, "orders:"),
        Err(_) => {
            eprintln!("using in-memory locks; set REDIS_URL to share them between instances");
            Locker::builder(MemoryStore::new(), "orders:")
        }
    };
    let locker = locker.settings(LockSettings::builder().ttl(Duration::from_secs(6)).build()?).build()?;
    let parameter = env::var("LOCK_PARAMETER").unwrap_or_else(|_| "id".to_owned());
    // If your handler parses its id, use that type, or `42` and `042` are different locks.
    let key = RouteKey::new(&format!("order:{{{parameter}}}"))?.typed::<String>(&parameter)?;
    let layer = LockLayer::new(locker.with_name("orders"), key);
    let app = Router::new().route("/orders/{id}/ship", post(ship).route_layer(layer));

    let app = match env::args().nth(1).ok_or(USAGE)?.as_str() {
        "first-metrics" => first_metrics::with_metrics(app)?,
        "own-builder" => own_builder::with_metrics(app)?,
        "axum-prometheus" => beside_axum_prometheus::with_metrics(app)?,
        "prometheus-crate" => {
            prometheus_crate::export_to(prometheus::default_registry(), &locker)?;
            let render =
                async || TextEncoder::new().encode_to_string(&prometheus::gather()).unwrap_or_default();
            app.route("/metrics", get(render))
        }
        "no-buckets" => {
            let handle = PrometheusBuilder::new().install_recorder()?;
            locker.register_metrics();
            app.route("/metrics", get(move || async move { handle.render() }))
        }
        "no-recorder" => app.route("/metrics", get("")),
        _ => return Err(USAGE.into()),
    };
    let listener =
        tokio::net::TcpListener::bind(env::var("LISTEN").as_deref().unwrap_or("127.0.0.1:3000")).await?;
    let terminated = signals::termination()?;
    println!("listening on http://{}", listener.local_addr()?);
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    locker.serve_until(terminated, Duration::from_secs(20), server).await?;
    Ok(())
}
