//! The service of the applications with metrics. It has metrics of its own.

use std::collections::HashMap;
use std::env;
use std::error::Error;
use std::time::Duration;

use axum::{Router, extract::Query, routing::post};
use tower_redis_lock::{LockLayer, Locker, RedisStore, RouteKey};

async fn ship(Query(query): Query<HashMap<String, u64>>) {
    let work = Duration::from_millis(query["work_ms"]);
    tokio::time::sleep(work).await;
    metrics::counter!("shipped_total", "by" => "post").increment(1);
    metrics::histogram!("work_seconds").record(work);
}

pub fn orders() -> Result<(Router, Locker), Box<dyn Error>> {
    let locker = Locker::new(RedisStore::new(&env::var("REDIS_URL")?)?, "orders:")?.with_name("orders");
    let layer = LockLayer::new(locker.clone(), RouteKey::new("order:{id}")?.typed::<String>("id")?);
    Ok((Router::new().route("/orders/{id}/ship", post(ship).route_layer(layer)), locker))
}

pub fn count_stock() {
    metrics::describe_gauge!("stock", "Items in stock.");
    metrics::gauge!("stock").set(7);
}

pub async fn serve(app: Router) -> Result<(), Box<dyn Error>> {
    Ok(axum::serve(tokio::net::TcpListener::bind(env::var("LISTEN")?).await?, app).await?)
}
