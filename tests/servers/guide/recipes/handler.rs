//! "In a handler" in `guide/jobs.md`.

use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Router, http::Method, routing::post};
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{self, send};
use tower_redis_lock::{Locker, MemoryStore, Rejection, lock_key};

use super::{End, FastForward, MINUTE, Server, Work, at};

async fn archive(State(locker): State<Locker>, Path(id): Path<u64>) -> Result<(), Rejection> {
    let key = lock_key!("order", id)?;
    // Stops work that hangs, as the layer would.
    let settings = locker.settings().to_builder().max_hold(Duration::from_secs(300)).build();
    let locker = locker.with_settings(settings.expect("a valid max_hold"));
    let work = async move { locker.with_lock(&key, |_held| archive_order(id)).await };
    Ok(tokio::spawn(work).await.expect("the work panicked")?)
}

async fn archive_order(_id: u64) {
    Work::run().await.unwrap();
}

async fn archive_without_a_task(State(locker): State<Locker>, Path(id): Path<u64>) -> Result<(), Rejection> {
    Ok(locker.with_lock(&lock_key!("order", id)?, |_held| archive_order(id)).await?)
}

async fn shop() -> (MemoryStore, Locker, Server) {
    let store = MemoryStore::new();
    let locker = Locker::new(store.clone(), "shop:").unwrap();
    let app = Router::new().route("/{id}", post(archive)).route("/plain/{id}", post(archive_without_a_task));
    (store, locker.clone(), Server::start(app.with_state(locker)).await)
}

#[tokio::test]
async fn work_keeps_its_lock_after_a_disconnect_and_other_requests_get_409() {
    let (_, _, server) = shop().await;
    server.disconnect_during("/42").await;
    let refused = server.http.post("/42").await;
    assert_eq!((refused.status.as_u16(), refused.header("retry-after")), (409, Some("1")));
    Work::end(End::Success);
    Work::end(End::Success);
    assert_eq!(server.retry("/42").await.status, 200);
    assert_eq!(Work::started(), 2);
}

#[tokio::test]
async fn disconnect_releases_the_lock_if_the_work_is_not_in_a_spawned_task() {
    let (store, locker, server) = shop().await;
    server.disconnect_during("/plain/42").await;
    eventually("the release, although the work never ends", secs(60), async || store.is_empty()).await;
    assert!(locker.inspect().held().is_empty());
}

#[tokio::test]
async fn work_that_hangs_is_stopped_after_five_minutes_and_its_client_gets_500() {
    let service = FastForward::starting_at(at(0, 0)).await;
    let app = Router::new().route("/{id}", post(archive)).with_state(service.instance());
    let request = Running::start(async move { send(&app, service::post("/42")).await });
    Work::until_started(1).await;
    service.check_released_after(5 * MINUTE, "shop:order:42").await;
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
