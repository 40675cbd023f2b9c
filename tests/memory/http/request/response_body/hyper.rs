//! Streamed responses over an HTTP connection.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Method, Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, secs};
use test_support::running::Running;
use test_support::service::{TestBody, by_path, connect, post, request};
use tower::{Layer, ServiceExt, service_fn};
use tower_redis_lock::{LockLayer, RequestBody};

use super::{SentBody, is_locked, next, sent_body, until_released};

/// A server whose handler returns `body`, and a client.
async fn serve_body(store: &ScriptedStore, body: SentBody) -> (SendRequest<TestBody>, [Running<()>; 2]) {
    let body = Arc::new(Mutex::new(Some(body)));
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let service = layer.layer(service_fn(move |_: Request<RequestBody>| {
        let body = body.lock().take().expect("one request");
        async move { Ok::<_, Infallible>(Response::new(body)) }
    }));
    connect(service.map_request(|request: Request<Incoming>| request.map(RequestBody::new))).await
}

#[tokio::test(start_paused = true)]
async fn lock_layer_preserves_the_content_length_of_the_response() {
    let store = ScriptedStore::new();
    let (sender, mut body) = sent_body();
    body.size = Some(6);
    sender.data("one");
    let (mut client, _connection) = serve_body(&store, body).await;
    let response = client.send_request(post("/k")).await.unwrap();
    assert_eq!(response.headers()["content-length"], "6");
    assert!(!response.headers().contains_key("transfer-encoding"));
    assert!(is_locked(&store));
    sender.data("two");
    drop(sender);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "onetwo");
    eventually("the lock to be free", secs(5), async || !is_locked(&store)).await;
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_during_a_stream_releases_the_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (sender, body) = sent_body();
    let (mut client, connections) = serve_body(&store, body).await;
    let response = client.send_request(request(Method::GET, "/k")).await.unwrap();
    sender.data("chunk");
    assert_eq!(next(&mut response.into_body()).await, "chunk");
    assert!(is_locked(&store));
    let [_server, ours] = connections;
    drop((client, ours));
    eventually("the lock to be free", secs(5), async || !is_locked(&store)).await;
    assert!(sender.is_dropped());
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn head_request_releases_the_lock_although_its_body_is_not_read() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_sender, mut body) = sent_body();
    body.size = Some(6);
    let (mut client, _connection) = serve_body(&store, body).await;
    let response = client.send_request(request(Method::HEAD, "/k")).await.unwrap();
    assert_eq!(response.headers()["content-length"], "6");
    until_released(&store, &recorded).await;
}

/// Over HTTP/2, hyper reads and sends the body of a response to `HEAD`.
#[tokio::test(start_paused = true)]
async fn streamed_body_for_a_head_request_does_not_run_without_the_lock() {
    let store = ScriptedStore::new();
    let (sender, mut body) = sent_body();
    body.size = Some(6);
    let body = Arc::new(Mutex::new(Some(body)));
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        move |_: Request<TestBody>| {
            let body = body.lock().take().expect("one request");
            async move { Ok::<_, Infallible>(Response::new(body)) }
        },
    ));
    let mut response = service.oneshot(request(Method::HEAD, "/k")).await.unwrap();
    assert!(sender.is_dropped());
    assert!(!is_locked(&store));
    assert_eq!(response.body().size_hint().exact(), Some(6), "for the content-length header");
    assert!(response.body_mut().frame().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn lock_loss_during_a_streamed_response_aborts_the_response() {
    let store = ScriptedStore::new();
    let (sender, body) = sent_body();
    let (mut client, _connection) = serve_body(&store, body).await;
    let response = client.send_request(post("/k")).await.unwrap();
    sender.data("half");
    let mut body = response.into_body();
    assert_eq!(next(&mut body).await, "half");
    store.take_over(&key("/k"));
    let end = body.frame().await.expect("an error, not the end of the body");
    assert!(end.is_err(), "the client must notice that the body is incomplete");
}
