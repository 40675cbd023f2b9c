//! An `OPTIONS` request runs unlocked only if it has no body.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::request::Parts;
use http::{Method, Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower::util::BoxCloneService;
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_http::timeout::TimeoutBody;
use tower_redis_lock::{HeldLock, LockLayer, Locker, RequestBody};

type App = BoxCloneService<Request<Incoming>, Response<Body>, Infallible>;

const PREFLIGHT: [(&str, &str); 2] =
    [("origin", "https://shop.example"), ("access-control-request-method", "POST")];
const GRPC: [(&str, &str); 1] = [("content-type", "application/grpc")];

/// Answers whether it holds the lock, followed by the body that it has read.
async fn handler<B: http_body::Body<Error: Into<BoxError>>>(
    request: Request<B>,
) -> Result<Response<Body>, Infallible> {
    let state = if request.extensions().get::<HeldLock>().is_some() { "locked" } else { "unlocked" };
    let body = request.into_body().collect().await.map_or("error".into(), |body| body.to_bytes());
    Ok(Response::new(format!("{state} {}", String::from_utf8_lossy(&body)).into()))
}

fn new_locker() -> Locker {
    locker(ScriptedStore::new(), quick())
}

/// The layer gets the body that `wrap` returns.
fn app_with<B>(wrap: fn(Incoming) -> B) -> App
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + tower_redis_lock::CheckableBody,
{
    let service = LockLayer::new(new_locker(), key("k")).layer(service_fn(handler::<B>));
    let service = service.map_request(move |request: Request<Incoming>| request.map(wrap));
    service.map_response(|response| response.map(Body::new)).boxed_clone()
}

/// The setups in which the layer can read the body.
fn apps_with_known_bodies() -> [(&'static str, App); 4] {
    let locks = LockLayer::from_body_fn(new_locker(), async |_: Parts, _| key("k"));
    let service = locks.layer(service_fn(handler::<RequestBody>));
    let from_body_fn =
        ServiceExt::<Request<Incoming>>::map_response(service, |response| response.map(Body::new));
    [
        ("axum", app_with(Body::new)),
        ("RequestBody", app_with(RequestBody::new)),
        // This wrapper reports neither the size nor the end of its body.
        ("timeout", app_with(|body| Body::new(TimeoutBody::new(secs(60), body)))),
        ("from_body_fn", from_body_fn.boxed_clone()),
    ]
}

fn options(headers: &[(&str, &str)], body: Body) -> Request<Body> {
    let mut request = Request::builder().method(Method::OPTIONS).uri("http://shop/k");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(body).unwrap()
}

/// A body of unknown length, whose parts follow the head after `delay`.
fn late(delay: Duration, parts: &'static [&'static str]) -> Body {
    let parts = stream::once(sleep(delay)).flat_map(move |()| stream::iter(parts));
    Body::from_stream(parts.map(|part| Ok::<_, Infallible>(*part)))
}

/// Sends the request through hyper's client and server.
async fn answer(app: &App, version: Version, request: Request<Body>) -> String {
    let (ours, theirs) = tokio::io::duplex(4096);
    let service = TowerToHyperService::new(app.clone());
    let _server = Running::start(async move {
        let _ =
            auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(theirs), service).await;
    });
    let (response, _connection) = if version == Version::HTTP_2 {
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(ours));
        let (mut client, connection) = handshake.await.unwrap();
        let connection = Running::start(connection);
        (client.send_request(request).await, connection)
    } else {
        let (mut client, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(ours)).await.unwrap();
        let connection = Running::start(connection);
        (client.send_request(request).await, connection)
    };
    let text = response.unwrap().into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(text.into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn options_request_with_a_body_is_locked_whatever_its_headers_say() {
    for (name, app) in apps_with_known_bodies() {
        for version in [Version::HTTP_11, Version::HTTP_2] {
            for headers in [&[][..], &PREFLIGHT, &GRPC] {
                let bodies =
                    [Body::from("debit"), late(ms(0), &["", "de", "bit"]), late(secs(5), &["debit"])];
                for (number, body) in bodies.into_iter().enumerate() {
                    let text = answer(&app, version, options(headers, body)).await;
                    assert_eq!(text, "locked debit", "{name} {version:?} {headers:?} {number}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn preflight_runs_unlocked_and_without_delay() {
    for (name, app) in apps_with_known_bodies().into_iter() {
        for version in [Version::HTTP_11, Version::HTTP_2] {
            for headers in [&PREFLIGHT[..], &[PREFLIGHT[0], PREFLIGHT[1], ("content-length", "0")]] {
                let started = Instant::now();
                let text = answer(&app, version, options(headers, Body::empty())).await;
                assert_eq!(
                    (&*text, started.elapsed()),
                    ("unlocked ", ms(0)),
                    "{name} {version:?} {headers:?}"
                );
            }
        }
    }
}

/// A proxy can forward the head first, and then an empty last chunk or `DATA` frame.
#[tokio::test(start_paused = true)]
async fn preflight_whose_empty_body_ends_after_its_head_runs_unlocked() {
    for (name, app) in apps_with_known_bodies() {
        for version in [Version::HTTP_11, Version::HTTP_2] {
            let text = answer(&app, version, options(&PREFLIGHT, late(ms(20), &[]))).await;
            assert_eq!(text, "unlocked ", "{name} {version:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn options_request_with_an_unknown_body_type_is_locked_if_its_head_declares_a_body() {
    let app = app_with(RequestBody::new);
    for (version, headers, body) in [
        (Version::HTTP_11, &PREFLIGHT[..], Body::from("debit")),
        (Version::HTTP_11, &[], late(ms(0), &["debit"])),
        (Version::HTTP_2, &PREFLIGHT, Body::from("debit")),
        (Version::HTTP_2, &GRPC, late(ms(0), &["debit"])),
        (Version::HTTP_2, &[("content-type", "text/plain")], late(ms(0), &["debit"])),
    ] {
        assert_eq!(
            answer(&app, version, options(headers, body)).await,
            "locked debit",
            "{version:?} {headers:?}"
        );
    }
    let without_body = options(&[("content-type", "application/json")], Body::empty());
    assert_eq!(answer(&app, Version::HTTP_11, without_body).await, "unlocked ");
}

#[tokio::test(start_paused = true)]
async fn options_request_gets_409_for_a_busy_key_even_if_its_body_stalls_or_fails() {
    let store = ScriptedStore::new();
    store.rival_takes(&key("k"));
    let service = LockLayer::new(locker(store, quick()), key("k")).layer(service_fn(handler::<Body>));
    let failing = Body::from_stream(stream::iter([Err::<Bytes, _>("reset")]));
    for body in [late(secs(3600), &[]), failing] {
        let started = Instant::now();
        assert_eq!(service.clone().oneshot(options(&[], body)).await.unwrap().status(), 409);
        assert!(started.elapsed() < secs(1));
    }
}

#[tokio::test(start_paused = true)]
async fn list_of_methods_alone_decides_whether_an_options_request_is_locked() {
    for (method, body, text) in [(Method::POST, "debit", "unlocked debit"), (Method::OPTIONS, "", "locked ")]
    {
        let service =
            LockLayer::new(new_locker(), key("k")).methods([method]).layer(service_fn(handler::<Body>));
        let response = service.oneshot(options(&[], body.into())).await.unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), text);
    }
}
