//! "Cooldowns" in `guide/recipes.md`.

use std::time::Duration;

use axum::{Router, http::Method, http::StatusCode, routing::post};
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{ConfigError, HeldLock, LockLayer, Locker, RouteKey, lock_key};

use super::{End, Server, Work};

test_support::recipe!("guide/recipes.md", "fn send_code");

async fn send_text_message() -> Result<(), StatusCode> {
    Work::run().await.map_err(|_| StatusCode::BAD_GATEWAY)
}

const CODE: &str = "/users/7/code";

async fn instance(redis: &RedisServer) -> (Locker, Server) {
    let locker = tolerant_locker(&redis.url(), "shop:");
    (locker.clone(), Server::start(one_code_a_minute(locker).unwrap()).await)
}

async fn check_cools_down(server: &Server) {
    let refused = server.http.post(CODE).await;
    assert_eq!(refused.status, 409);
    let left: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((31..=60).contains(&left), "{left} s");
}

#[tokio::test]
async fn cooldown_outlasts_a_drain_and_ends_when_redis_loses_its_data() {
    let mut redis = RedisServer::start().await;
    let ((old, before), (_, after)) = (instance(&redis).await, instance(&redis).await);
    Work::end(End::Success);
    assert_eq!(before.http.post(CODE).await.status, 200);
    assert_eq!(old.drain(secs(60)).await.unfinished(), 0);
    check_cools_down(&after).await;
    redis.restart().await;
    Work::end(End::Success);
    assert_eq!(after.retry(CODE).await.status, 200);
    check_cools_down(&after).await;
}

#[tokio::test]
async fn disconnect_does_not_skip_the_cooldown() {
    let redis = RedisServer::start().await;
    let (locker, server) = instance(&redis).await;
    server.disconnect_during(CODE).await;
    Work::end(End::Success);
    let key = lock_key!("code", 7).unwrap();
    let is_kept = async || locker.holder(&key).await.unwrap().is_some_and(|holder| holder.is_finished());
    eventually("the cooldown", secs(60), is_kept).await;
    check_cools_down(&instance(&redis).await.1).await;
}

#[tokio::test]
async fn handler_error_or_panic_starts_no_cooldown() {
    let redis = RedisServer::start().await;
    let (_, server) = instance(&redis).await;
    Work::end(End::Error);
    assert_eq!(server.http.post(CODE).await.status, 502);
    redis.until_no_key("shop:code:7", secs(10)).await;
    Work::end(End::Panic);
    assert!(server.http.send(Method::POST, CODE).await.is_err());
    redis.until_no_key("shop:code:7", secs(10)).await;
    assert_eq!(Work::started(), 2);
}

/// The condition that `HeldLock::hold_at_least` and "Duplicates" state.
#[tokio::test]
async fn second_click_runs_if_the_period_ends_within_max_wait_and_gets_409_without_a_wait() {
    for (max_wait, status) in [(secs(30), 200), (Duration::ZERO, 409)] {
        let redis = RedisServer::start().await;
        let locks = LockLayer::new(tolerant_locker(&redis.url(), "shop:"), lock_key!("order").unwrap());
        let ship = post(async |lock: HeldLock| lock.hold_at_least(secs(5)));
        let server =
            Server::start(Router::new().route("/", ship.route_layer(locks.max_wait(max_wait)))).await;
        assert_eq!(server.http.post("/").await.status, 200);
        assert_eq!(server.http.post("/").await.status, status);
    }
}
