//! "Uploads" in `guide/layers.md`: a client loses its network in the middle of a POST.

use std::time::Duration;

use axum::Router;
use axum::routing::{MethodRouter, post};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use test_support::eventually::secs;
use test_support::running::Running;
use test_support::service::{self, send};
use tokio::io::AsyncWriteExt;
use tower_http::timeout::RequestBodyTimeoutLayer;
use tower_redis_lock::{HeldLock, LockLayer, Locker, lock_key};

use super::{Service, at};

async fn upload(_lock: HeldLock, _body: String) {}

fn upload_route(locks: LockLayer) -> MethodRouter {
    post(upload).route_layer(RequestBodyTimeoutLayer::new(Duration::from_secs(10))).route_layer(locks)
}

fn locker() -> Locker {
    Service::starting_at(at(0, 0)).instance()
}

fn locks() -> LockLayer {
    LockLayer::new(locker(), lock_key!("album").unwrap())
}

/// Sends half of a body and leaves the connection open. Returns the status of a retry after `pause`.
async fn retry_after(pause: Duration, route: MethodRouter) -> u16 {
    let app = Router::new().route("/", route);
    let (mut client, server) = tokio::io::duplex(4096);
    let connection = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(server), TowerToHyperService::new(app.clone()));
    let _serving = Running::start(connection);
    client.write_all(b"POST / HTTP/1.1\r\nhost: shop\r\ncontent-length: 8\r\n\r\nhalf").await.unwrap();
    tokio::time::sleep(pause).await;
    send(&app, service::post("/")).await.status.as_u16()
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_stalled_upload_gets_409_until_max_hold_if_there_is_no_body_timeout() {
    assert_eq!(retry_after(secs(290), post(upload).route_layer(locks())).await, 409);
    assert_eq!(retry_after(secs(331), post(upload).route_layer(locks())).await, 200);
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_stalled_upload_gets_200_after_the_body_timeout() {
    assert_eq!(retry_after(secs(5), upload_route(locks())).await, 409);
    assert_eq!(retry_after(secs(11), upload_route(locks())).await, 200);
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_stalled_upload_gets_200_if_the_layer_uses_a_key_function() {
    let locks = LockLayer::from_fn(locker(), async || lock_key!("album"));
    assert_eq!(retry_after(secs(1), post(upload).route_layer(locks)).await, 200);
}
