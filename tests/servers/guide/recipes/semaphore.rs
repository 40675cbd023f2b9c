//! "Semaphores" in `guide/recipes.md`.

use std::num::NonZeroU8;

use axum::{Router, extract::Path, routing::post};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{ConfigError, HeldLock, LockLayer, Locker, RouteKey};

use super::{Server, Work};

test_support::recipe!("guide/recipes.md", "fn three_per_tenant");

pub(super) fn semaphore_per_tenant(locker: Locker) -> LockLayer {
    three_per_tenant(locker).unwrap()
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

/// "Lock single routes" in `guide/layers.md` states this limit.
#[tokio::test]
async fn held_lock_parameter_accepts_a_semaphores_lock_so_handlers_without_their_own_layer_overlap() {
    let redis = RedisServer::start().await;
    let locks = three_per_tenant(tolerant_locker(&redis.url(), "shop:")).unwrap();
    let ship = post(async |_lock: HeldLock| Work::run().await.unwrap());
    let server = Server::start(Router::new().route("/{tenant}/orders/{id}", ship).route_layer(locks)).await;
    let _running = [server.begin("/7/orders/42").await, server.begin("/7/orders/42").await];
    assert_eq!(Work::unfinished(), 2);
}
