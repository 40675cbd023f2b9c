//! "Uploads" in `guide/layers.md`: a body that ends early.

use std::cell::RefCell;

use axum::routing::{MethodRouter, post};
use axum::{Router, body::Bytes};
use http::{HeaderMap, StatusCode};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use test_support::eventually::secs;
use test_support::running::Running;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;
use tower_http::timeout::TimeoutLayer;
use tower_redis_lock::{HeldLock, LockLayer, lock_key};

use super::{Service, at};

test_support::recipe!("guide/layers.md", "fn upload");

thread_local!(static SAVED: RefCell<Option<Bytes>> = const { RefCell::new(None) });

async fn save(body: Bytes) -> StatusCode {
    SAVED.set(Some(body));
    StatusCode::OK
}

/// Sends `start` over HTTP/1, and `end` after the 504. Returns what the handler saved.
async fn saved_by(handler: MethodRouter, start: &str, end: &str) -> Option<Bytes> {
    let locks = LockLayer::new(Service::starting_at(at(0, 0)).instance(), lock_key!("album").unwrap());
    let app = Router::new()
        .route("/", handler)
        .layer(locks)
        .layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, secs(1)));
    let (mut client, server) = tokio::io::duplex(4096);
    let connection = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(server), TowerToHyperService::new(app));
    let _serving = Running::start(connection);
    for text in ["POST / HTTP/1.1\r\nhost: shop\r\n", start, end] {
        client.write_all(text.as_bytes()).await.unwrap();
        sleep(secs(2)).await;
    }
    drop(client);
    sleep(secs(2)).await;
    SAVED.take()
}

#[tokio::test(start_paused = true)]
async fn chunked_http1_upload_that_ends_after_a_504_is_saved_only_without_the_recipe() {
    let (start, end) = ("transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n", "0\r\n\r\n");
    assert_eq!(saved_by(post(save), start, end).await.unwrap(), "half");
    assert_eq!(saved_by(post(upload), start, end).await, None);
}

#[tokio::test(start_paused = true)]
async fn upload_is_saved_only_if_it_reaches_its_declared_length() {
    let start = "content-length: 8\r\n\r\nhalf";
    assert_eq!(saved_by(post(upload), start, "").await, None);
    assert_eq!(saved_by(post(upload), &format!("{start}rest"), "").await.unwrap(), "halfrest");
}
