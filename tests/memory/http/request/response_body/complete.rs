//! Responses that are complete when the handler returns.

use std::convert::Infallible;
use std::future::ready;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::Body;
use http_body_util::{BodyExt, Empty, Full};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{locker, quick};
use test_support::service::{TestBody, by_path, post};
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_redis_lock::LockLayer;

use super::{BrokenOff, is_locked, next, respond, sent_body, trailers};

#[tokio::test(start_paused = true)]
async fn lock_is_released_before_responding_if_the_response_body_is_already_complete() {
    async fn check<B>(body: B, size: u64, text: &str)
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        let response = respond(&store, quick(), body).await;
        assert!(!is_locked(&store), "{text:?}");
        recorded.check_settled(1).await;
        let body = response.into_body();
        assert_eq!(body.size_hint().exact(), Some(size));
        assert_eq!(body.collect().await.unwrap().to_bytes(), text);
    }
    check(Empty::new(), 0, "").await;
    check(Full::<Bytes>::from(""), 0, "").await;
    check(Full::<Bytes>::from("all of it"), 9, "all of it").await;
    check(Full::<Bytes>::from("boxed").boxed(), 5, "boxed").await;
    check(axum::body::Body::from("of axum"), 7, "of axum").await;
    for knows_its_end in [false, true] {
        let (sender, mut body) = sent_body();
        (body.size, body.knows_its_end) = (Some(3), knows_its_end);
        sender.data("one");
        drop(sender);
        check(body, 3, "one").await;
    }
}

/// Servers and outer layers derive headers from the size, for example content-length.
#[tokio::test(start_paused = true)]
async fn fully_buffered_response_body_of_unknown_size_reports_no_exact_size() {
    for (text, knows_its_end) in [("", true), ("one", true), ("one", false)] {
        let store = ScriptedStore::new();
        let (sender, mut body) = sent_body();
        body.knows_its_end = knows_its_end;
        if !text.is_empty() {
            sender.data(text);
        }
        drop(sender);
        let body = respond(&store, quick(), body).await.into_body();
        assert!(!is_locked(&store));
        assert_eq!(body.size_hint().exact(), None, "{text:?}");
        assert_eq!(body.is_end_stream(), text.is_empty());
        assert_eq!(body.collect().await.unwrap().to_bytes(), text);
    }
}

#[tokio::test(start_paused = true)]
async fn body_with_data_and_trailers_ready_releases_the_lock_before_the_response() {
    for knows_its_end in [false, true] {
        let store = ScriptedStore::new();
        let (sender, mut body) = sent_body();
        body.knows_its_end = knows_its_end;
        sender.data("one");
        sender.trailers();
        drop(sender);
        let response = respond(&store, quick(), body).await;
        assert!(!is_locked(&store));
        assert_eq!(
            response.body().size_hint().exact(),
            None,
            "HTTP/1 sends no trailers after a content-length"
        );
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers(), Some(&trailers()));
        assert_eq!(collected.to_bytes(), "one");
    }
}

#[tokio::test(start_paused = true)]
async fn trailers_after_a_body_of_known_size_are_sent() {
    let store = ScriptedStore::new();
    let body = Full::<Bytes>::from("one").with_trailers(ready(Some(Ok(trailers()))));
    let response = respond(&store, quick(), body).await;
    assert!(!is_locked(&store));
    let collected = response.into_body().collect().await.unwrap();
    assert_eq!(collected.trailers(), Some(&trailers()));
    assert_eq!(collected.to_bytes(), "one");
}

#[tokio::test(start_paused = true)]
async fn trailers_after_a_body_of_known_size_reach_the_client() {
    let store = ScriptedStore::new();
    let body = Full::<Bytes>::from("one").with_trailers(async { Some(Ok(trailers())) });
    let response = respond(&store, quick(), body).await;
    assert!(!is_locked(&store));
    let collected = response.into_body().collect().await.unwrap();
    assert_eq!(collected.trailers(), Some(&trailers()));
    assert_eq!(collected.to_bytes(), "one");
}

#[tokio::test(start_paused = true)]
async fn body_that_fails_without_delay_releases_the_lock_before_the_response() {
    let store = ScriptedStore::new();
    let (sender, body) = sent_body();
    sender.data("half");
    sender.fail();
    let mut body = respond(&store, quick(), body).await.into_body();
    assert!(!is_locked(&store));
    assert_eq!(next(&mut body).await, "half");
    assert!(body.frame().await.unwrap().unwrap_err().is::<BrokenOff>());
    assert!(body.frame().await.is_none());
}

/// After an upgrade, the connection does not use HTTP, so the lock covers only the handshake.
#[tokio::test(start_paused = true)]
async fn upgrade_releases_the_lock_before_the_101_response() {
    let store = ScriptedStore::new();
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        |_: Request<TestBody>| async {
            let switching = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
            Ok::<_, Infallible>(switching.body(Empty::<Bytes>::new()).unwrap())
        },
    ));
    let response = service.oneshot(post("/k")).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert!(!is_locked(&store));
}
