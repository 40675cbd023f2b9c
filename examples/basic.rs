//! The README's program: one locked route and `/metrics`. It needs a Redis server.

use std::time::Duration;

use axum::{Router, extract::Path, routing::post};
use tokio::signal::{ctrl_c, unix::SignalKind, unix::signal};
use tower_redis_lock::telemetry::prometheus;
use tower_redis_lock::{HeldLock, LockLayer, Locker, RedisStore, RouteKey};

// With `HeldLock` as a parameter, the handler never runs without a lock.
async fn ship(_lock: HeldLock, Path(id): Path<u64>) -> String {
    tokio::time::sleep(Duration::from_secs(3)).await; // the work
    format!("order {id} shipped")
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init(); // logs why requests are refused
    let metrics = prometheus::install()?;
    let url = std::env::var("REDIS_URL").unwrap_or("redis://127.0.0.1/".into());
    let locker = Locker::new(RedisStore::new(&url)?, "shop:prod:")?; // the key prefix
    let mut terminate = signal(SignalKind::terminate())?; // before `check`, which can take seconds
    locker.check().await?; // fails if Redis is unusable

    let per_order = RouteKey::new("order:{id}")?.typed::<u64>("id")?; // 42 and 042 are one order
    let locks = LockLayer::new(locker.clone(), per_order);
    let app = Router::new()
        .route("/orders/{id}/ship", post(ship).route_layer(locks))
        .route_service("/metrics", metrics); // in production, use a private port

    let address = std::env::var("LISTEN").unwrap_or("127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    eprintln!("listening on http://{}", listener.local_addr()?);
    // On SIGTERM (Unix) or Ctrl-C, running handlers get 20 s to finish.
    let shutdown = async {
        tokio::select! { _ = terminate.recv() => {}, _ = ctrl_c() => {} }
    };
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    locker.serve_until(shutdown, Duration::from_secs(20), server).await?;
    Ok(())
}
