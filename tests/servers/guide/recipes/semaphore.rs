//! "Semaphores" in `guide/recipes.md`.

use std::num::NonZeroU8;

use axum::{Router, extract::Path, routing::post};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{ConfigError, LockLayer, Locker, OnDisconnect, RouteKey};

use super::{Server, Work};

const THREE: NonZeroU8 = NonZeroU8::new(3).unwrap();

pub(super) fn three_per_tenant(locker: Locker) -> Result<LockLayer, ConfigError> {
    let key = RouteKey::new("exports:{tenant}")?.typed::<u64>("tenant")?; // the handler's type
    Ok(LockLayer::new(locker, key).at_most(THREE).on_disconnect(OnDisconnect::RunToEnd))
}

/// A `POST` runs until the test ends, and a `GET` returns immediately.
async fn exports(redis: &RedisServer) -> Server {
    let locks = three_per_tenant(tolerant_locker(&redis.url(), "shop:")).unwrap();
    let export = post(async |_tenant: Path<u64>| Work::run().await.unwrap()).get(async || ());
    Server::start(Router::new().route("/{tenant}", export.route_layer(locks))).await
}

#[tokio::test]
async fn fourth_export_gets_429_for_any_spelling_of_its_tenant() {
    let redis = RedisServer::start().await;
    let server = exports(&redis).await;
    let _running = [server.begin("/7").await, server.begin("/7").await, server.begin("/+7").await];
    assert_eq!(server.http.get("/07").await.status, 429);
    assert_eq!(server.http.get("/8").await.status, 200);
}

#[tokio::test]
async fn fourth_export_gets_429_after_the_first_three_clients_disconnected() {
    let redis = RedisServer::start().await;
    let server = exports(&redis).await;
    for _ in 0..3 {
        server.disconnect_during("/7").await;
    }
    assert_eq!(server.http.get("/7").await.status, 429);
}
