//! What the status and the extensions of a response mean for its locks.

use std::convert::Infallible;
use std::future::pending;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use axum::{Extension, Router};
use futures_util::FutureExt;
use futures_util::stream::{self, repeat};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{ms, secs};
use tokio::time::{sleep, timeout};
use tower::{BoxError, ServiceBuilder, ServiceExt, service_fn};
use tower_http::timeout::TimeoutLayer;
use tower_redis_lock::{HeldLock, HeldLocks, LockLayer, LockSettings, OnDisconnect, Rejection};

use crate::lock::work::cut::{expires, setup};

async fn call(route: MethodRouter, method: Method) -> Response {
    let request = Request::builder().method(method).body(Body::empty()).unwrap();
    Router::new().route("/", route).oneshot(request).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn answer_of_a_timeout_leaves_the_lock_to_expire_if_the_handler_may_write() {
    let answers =
        [(408, "0", true), (504, "0", true), (200, "4", true), (200, "14", false), (500, "0", false)];
    for (status, grpc, is_timeout) in answers {
        for way in ["default", "GET", "Stop", "at_most", "client left"] {
            let (_, locker) = setup(LockSettings::builder());
            let k = if way == "at_most" { key("k").at_most(1.try_into().unwrap()) } else { key("k") };
            let mode = if way == "Stop" { OnDisconnect::Stop } else { OnDisconnect::RunToEnd };
            let handler = async move || {
                sleep(secs(2)).await;
                (
                    StatusCode::from_u16(status).unwrap(),
                    [("content-type", "application/grpc"), ("grpc-status", grpc)],
                )
            };
            let route = any(handler).layer(LockLayer::new(locker.clone(), k.clone()).on_disconnect(mode));
            let response = call(route, if way == "GET" { Method::GET } else { Method::POST });
            if way == "client left" {
                timeout(secs(1), response).await.unwrap_err();
                sleep(secs(2)).await;
            } else {
                assert_eq!(response.await.status(), status);
            }
            let is_cut = is_timeout && ["default", "client left"].contains(&way);
            assert_eq!(expires(&locker, &k).await, is_cut, "{status} {grpc} {way}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_frees_the_key_only_with_the_exact_text_of_a_call_that_was_never_sent() {
    for (code, message, is_cut) in [
        ("1", "operation%20was%20canceled", false),
        ("1", "operation was canceled", false),
        ("1", "operation%20was%20cancelled", true),
        ("1", "stock:%20operation%20was%20canceled", true),
        ("1", "operation%20was%20canceled:%20reset", true),
        ("1", "Timeout%20expired", true),
        ("1", "", true),
        ("4", "operation%20was%20canceled", true),
    ] {
        let (_, locker) = setup(LockSettings::builder());
        let head = [("content-type", "application/grpc"), ("grpc-status", code), ("grpc-message", message)];
        call(any(async move || head).layer(LockLayer::new(locker.clone(), key("k"))), Method::POST).await;
        assert_eq!(expires(&locker, &key("k")).await, is_cut, "{code} {message}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_layer_inside_the_lock_is_a_cut_but_a_rejection_of_the_crate_is_not() {
    let (log, (_, locker)) = (Logged::start(), setup(LockSettings::builder()));
    let locks = LockLayer::new(locker.clone(), key("k"));
    let limit = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, secs(1));
    assert_eq!(
        call(any(pending::<()>).layer::<_, Infallible>(limit).layer(locks.clone()), Method::POST)
            .await
            .status(),
        408
    );
    assert!(expires(&locker, &key("k")).await);
    assert_eq!(log.lines_with("its outcome is unknown").len(), 1, "{}", log.text());

    assert_eq!(call(any(async || Rejection::BodyTimeout).layer(locks), Method::POST).await.status(), 408);
    assert!(!expires(&locker, &key("k")).await);
}

#[tokio::test(start_paused = true)]
async fn timeout_of_tower_tokio_or_grpc_is_a_cut_but_another_error_or_status_is_not() {
    let ways = [
        ("Elapsed", "", "", true),
        ("tokio's Elapsed", "", "", true),
        ("another error", "", "", false),
        ("head", "1", "Timeout%20expired", true),
        ("head", "1", "h2%20protocol%20error", true),
        ("head", "10", "", false),
        ("trailers", "4", "", true),
        ("trailers", "1", "Timeout%20expired", true),
        ("trailers", "1", "", true),
        ("trailers", "14", "Timeout%20expired", false),
    ];
    for (way, code, message, is_timeout) in ways {
        for method in [Method::POST, Method::GET] {
            let (_, locker) = setup(LockSettings::builder());
            let handler = service_fn(move |_: Request| async move {
                let status = [("grpc-status", code), ("grpc-message", message)].into_response();
                let trailers = status.headers().clone();
                match way {
                    "Elapsed" => pending().await,
                    "tokio's Elapsed" => timeout(ms(1), pending()).await?,
                    "head" => Ok(status),
                    "trailers" => {
                        let end = sleep(secs(2)).map(|()| Some(Ok(trailers)));
                        Ok(Response::new(Body::new(
                            Body::from_stream(stream::empty::<Result<String, Infallible>>())
                                .with_trailers(end),
                        )))
                    }
                    _ => Err(BoxError::from("request timed out")),
                }
            });
            let locks = LockLayer::new(locker.clone(), key("k"));
            let service = ServiceBuilder::new().layer(locks).timeout(secs(1)).service(handler);
            let request = Request::builder().method(&method).body(Body::empty()).unwrap();
            if let Ok(response) = service.oneshot(request).await {
                response.collect().await.unwrap();
            }
            let is_cut = is_timeout && method == Method::POST;
            assert_eq!(expires(&locker, &key("k")).await, is_cut, "{way} {code} {message} {method}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_in_the_trailers_is_a_cut_if_the_handler_or_its_stream_may_write() {
    use OnDisconnect::{RunToEnd, Stop};
    for (method, of_layer, of_response, is_cut) in [
        (Method::POST, RunToEnd, Stop, true),
        (Method::POST, Stop, RunToEnd, true),
        (Method::POST, Stop, Stop, false),
        (Method::GET, RunToEnd, Stop, false),
    ] {
        let (_, locker) = setup(LockSettings::builder());
        let handler = async move || {
            let trailers = [("grpc-status", "4")].into_response().headers().clone();
            let end = sleep(secs(2)).map(|()| Some(Ok(trailers)));
            let body = Body::from_stream(stream::empty::<Result<String, Infallible>>()).with_trailers(end);
            (Extension(of_response), Body::new(body))
        };
        let locks = LockLayer::new(locker.clone(), key("k")).on_disconnect(of_layer);
        call(any(handler).layer(locks), method.clone()).await.collect().await.unwrap();
        assert_eq!(expires(&locker, &key("k")).await, is_cut, "{method} {of_layer:?} {of_response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn handles_in_the_extensions_of_a_response_keep_no_lock() {
    let copy = async |request: Request, next: Next| {
        let extensions = request.extensions().clone();
        (extensions, next.run(request).await).into_response()
    };
    let routes = [
        any(async || ()).layer(from_fn(copy)),
        any(async |lock: HeldLock| Extension(lock)),
        any(async |locks: HeldLocks| Extension(locks)),
    ];
    for route in routes {
        let (store, locker) = setup(LockSettings::builder());
        let inner = LockLayer::from_fn(locker.clone(), async || [key("a"), key("b")]);
        let route = route.layer::<_, Infallible>(inner).layer(LockLayer::new(locker, key("outer")));
        let _response = call(route, Method::POST).await;
        assert_eq!(store.held_keys(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_in_the_extensions_of_a_response_frees_the_lock_of_that_stream() {
    let (store, locker) = setup(LockSettings::builder());
    let chat = async || {
        (Extension(OnDisconnect::Stop), Body::from_stream(stream::pending::<Result<String, Infallible>>()))
    };
    let layer = |name| LockLayer::new(locker.clone(), key(name));
    drop(call(any(chat).layer::<_, Infallible>(layer("a")).layer(layer("b")), Method::POST).await);
    sleep(ms(1)).await;
    assert_eq!(store.held_keys(), []);
}

#[tokio::test]
async fn body_that_never_waits_does_not_block_its_thread_after_its_client_has_left() {
    let (store, locker) = setup(LockSettings::builder());
    let length = [("content-length", u64::MAX.to_string())];
    let endless = async move || (length, Body::from_stream(repeat(Ok::<_, Infallible>("item"))));
    drop(call(any(endless).layer(LockLayer::new(locker, key("k"))), Method::POST).await);
    sleep(ms(20)).await;
    assert_eq!(store.held_keys(), [key("k")]);
}
