//! The stream in the documentation of `OnDisconnect::Stop`.

use std::cell::Cell;
use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response, Sse, sse::Event};
use axum::{Extension, Router, extract::Request, routing::post};
use test_support::eventually::{eventually, secs};
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use tower::ServiceExt;
use tower_redis_lock::{HeldLock, LockLayer, Locker, OnDisconnect, RouteKey};

use super::{End, Work};

async fn chat(lock: HeldLock) -> impl IntoResponse {
    let (sender, mut events) = tokio::sync::mpsc::unbounded_channel::<Result<_, Infallible>>();
    tokio::spawn(async move {
        while let Some(event) = next_event().await {
            let _ = sender.send(Ok(event)); // continue after a disconnect
        }
        record_usage().await;
        drop(lock); // holds the lock until here
    });
    let events = futures_util::stream::poll_fn(move |cx| events.poll_recv(cx));
    (Extension(OnDisconnect::Stop), Sse::new(events))
}

/// `End::Success` produces an event, and `End::Error` ends the stream.
async fn next_event() -> Option<Event> {
    Work::run().await.ok().map(|()| Event::default().data("hello"))
}

thread_local!(static IS_RECORDED: Cell<bool> = const { Cell::new(false) });

async fn record_usage() {
    Work::run().await.unwrap();
    IS_RECORDED.set(true);
}

/// Returns when the handler has returned, and its task waits for the first event.
async fn start_chat(locker: Locker) -> Response {
    let locks = LockLayer::new(locker, RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap());
    let app = Router::new().route("/{id}", post(chat).route_layer(locks));
    let response = app.oneshot(Request::post("/42").body(Body::empty()).unwrap()).await.unwrap();
    Work::until_started(1).await;
    response
}

#[tokio::test]
async fn connected_client_receives_all_stream_events_and_its_usage_is_recorded() {
    let redis = RedisServer::start().await;
    let response = start_chat(patient_locker(&redis.url())).await;
    for end in [End::Success, End::Success, End::Error, End::Success] {
        Work::end(end);
    }
    let events = axum::body::to_bytes(response.into_body(), 100).await.unwrap();
    assert_eq!(events, "data: hello\n\n".repeat(2));
    assert!(IS_RECORDED.get());
    redis.until_no_key("p:order:42", secs(60)).await;
}

#[tokio::test]
async fn usage_is_recorded_under_the_lock_after_a_disconnect() {
    let redis = RedisServer::start().await;
    let locker = patient_locker(&redis.url());
    drop(start_chat(locker.clone()).await); // as a server does after a disconnect
    Work::end(End::Success);
    Work::end(End::Error);
    Work::until_started(3).await;
    assert!(redis.get("p:order:42").await.is_some());
    assert_eq!(locker.inspect().held().len(), 1);
    Work::end(End::Success);
    redis.until_no_key("p:order:42", secs(60)).await;
    assert!(IS_RECORDED.get());
}

#[tokio::test]
async fn stream_usage_is_still_recorded_after_the_lock_is_lost() {
    let redis = RedisServer::start().await;
    let locker = patient_locker(&redis.url());
    let _response = start_chat(locker.clone()).await;
    let () = redis.command(&["DEL", "p:order:42"]).await;
    eventually("the loss", secs(60), async || locker.inspect().held().is_empty()).await;
    Work::end(End::Error);
    Work::end(End::Success);
    eventually("the record", secs(60), async || IS_RECORDED.get()).await;
}
