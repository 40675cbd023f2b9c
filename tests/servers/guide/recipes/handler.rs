//! "In a handler" in `guide/jobs.md`.

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Router, http::Method, http::StatusCode, routing::post};
use test_support::eventually::secs;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{self, send};
use tower_redis_lock::{Locker, MemoryStore, Rejection, lock_key};

use super::{End, FastForward, MINUTE, Server, Work, at};

test_support::recipe!("guide/jobs.md", "enum AppError");

async fn archive_order(_id: u64) -> std::io::Result<()> {
    Work::run().await
}

#[tokio::test]
async fn failed_work_gets_500_and_frees_the_order_but_an_outage_gets_503() {
    let mut redis = RedisServer::start().await;
    let app = Router::new().route("/{id}", post(archive)).with_state(tolerant_locker(&redis.url(), "shop:"));
    Work::end(End::Error);
    assert_eq!(send(&app, service::post("/42")).await.status, 500);
    assert_eq!(redis.get("shop:order:42").await, None);
    redis.kill();
    let refused = send(&app, service::post("/42")).await;
    assert_eq!((refused.status.as_u16(), refused.headers.contains_key("retry-after")), (503, true));
}

#[tokio::test]
async fn work_keeps_its_lock_after_a_disconnect_and_other_requests_get_409() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let server = Server::start(Router::new().route("/{id}", post(archive)).with_state(locker)).await;
    server.disconnect_during("/42").await;
    let refused = server.http.post("/42").await;
    assert_eq!((refused.status.as_u16(), refused.header("retry-after")), (409, Some("1")));
    Work::end(End::Success);
    Work::end(End::Success);
    assert_eq!(server.retry("/42").await.status, 200);
    assert_eq!(Work::started(), 2);
}

#[tokio::test]
async fn work_that_hangs_is_stopped_after_an_hour_and_its_client_gets_500() {
    let service = FastForward::starting_at(at(0, 0)).await;
    let app = Router::new().route("/{id}", post(archive)).with_state(service.instance());
    let request = Running::start(async move { send(&app, service::post("/42")).await });
    Work::until_started(1).await;
    service.check_stopped_after(60 * MINUTE, "shop:order:42").await;
    let answer = request.end().await;
    assert_eq!((answer.status.as_u16(), answer.headers.get("retry-after")), (500, None));
}

#[tokio::test]
async fn work_that_panics_or_loses_its_lock_in_a_redis_restart_leaves_the_order_free() {
    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    let server = Server::start(Router::new().route("/{id}", post(archive)).with_state(locker)).await;
    Work::end(End::Panic);
    assert!(server.http.send(Method::POST, "/42").await.is_err());
    redis.until_no_key("shop:order:42", secs(20)).await;

    let request = server.begin("/42").await;
    redis.restart().await;
    assert_eq!(request.end().await.status, 500);
    Work::end(End::Success);
    assert_eq!(server.retry("/42").await.status, 200);
}
