//! The layer around a service that hyper runs, without a framework.

use std::convert::Infallible;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use test_support::doubles::scripted_store::{Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::secs;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, connect, done, request};
use tower::{BoxError, Layer, Service, ServiceExt, service_fn};
use tower_redis_lock::{HeldLock, LockLayer, LockedBody, RequestBody};

fn wrap(request: Request<Incoming>) -> Request<RequestBody> {
    request.map(RequestBody::new)
}

#[tokio::test(start_paused = true)]
async fn lock_layer_serves_requests_on_hyper_without_axum() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let service = layer.layer(service_fn(|request: Request<RequestBody>| async move {
        assert!(request.extensions().get::<HeldLock>().is_some_and(HeldLock::is_held));
        let body = request.into_body().collect().await?.to_bytes();
        Ok::<_, BoxError>(Response::new(Full::new(body)))
    }));
    let (mut client, _connection) = connect(service.map_request(wrap)).await;

    for round in 1..=3 {
        let request: Request<TestBody> = Request::post("/k").body(Full::from("echo")).unwrap();
        let response = client.send_request(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-length"], "4", "from the size hint");
        assert!(store.is_free(&key("/k")));
        assert_eq!(store.count(Op::Release), round);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "echo");
    }
    store.rival_takes(&key("/k"));
    let request: Request<TestBody> = Request::post("/k").body(Full::from("echo")).unwrap();
    let response = client.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert!(response.headers().contains_key("content-length"));
}

/// The usual body of a hyper service.
async fn boxed(_: Request<RequestBody>) -> Result<Response<BoxBody<Bytes, BoxError>>, Infallible> {
    Ok(Response::new(Full::from("shipped").map_err(|never| match never {}).boxed()))
}

#[tokio::test(start_paused = true)]
async fn boxed_response_body_with_a_boxed_error_type_reaches_the_client() {
    let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
    let service = layer.layer(service_fn(boxed));
    let (mut client, _connection) = connect(service.map_request(wrap)).await;
    let response = client.send_request(test_support::service::post("/k")).await.unwrap();
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "shipped");
}

/// Serves HTTP/2 on an in-memory connection, and calls the service on the task of the connection. Returns the client, and the
/// tasks of both ends.
async fn connect_http2<S>(service: S) -> (SendRequest<TestBody>, [Running<()>; 2])
where
    S: Service<Request<RequestBody>, Response = Response<LockedBody<TestBody>>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    let (ours, theirs) = tokio::io::duplex(65_536);
    let server = Running::start(async move {
        let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let call = hyper::service::service_fn(move |request| service.clone().call(wrap(request)));
        let _ = connection.serve_connection(TokioIo::new(theirs), call).await;
    });
    let (client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(ours)).await.unwrap();
    let client_side = Running::start(async move {
        let _ = connection.await;
    });
    (client, [server, client_side])
}

#[tokio::test(start_paused = true)]
async fn refused_head_request_over_http2_gets_a_response_without_a_body() {
    let store = ScriptedStore::new();
    store.rival_takes(&key("/k"));
    let layer = LockLayer::new(locker(store, quick()), by_path);
    let (mut client, _connection) =
        connect_http2(layer.layer(service_fn(|_: Request<RequestBody>| async { done() }))).await;
    let response = client.send_request(request(Method::HEAD, "/k")).await.unwrap();
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert_ne!(response.headers()["content-length"], "0");
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "");
}

/// A panic on the task of the connection would end all its requests.
#[tokio::test(start_paused = true)]
async fn panic_in_a_layer_callback_fails_only_its_own_request_on_an_http2_connection() {
    let panics = |head: &Parts, place: &str| assert_ne!(head.uri.path(), place, "intended");
    let store = ScriptedStore::new();
    store.rival_takes(&key("/rejection"));
    let layer = LockLayer::new(locker(store.clone(), quick()), move |head: &Parts| {
        panics(head, "/key");
        by_path(head)
    })
    .request_label(move |head| {
        panics(head, "/label");
        None
    })
    .client_timeout(move |head| {
        panics(head, "/timeout");
        None
    })
    .reject_with(|_, _| -> StatusCode { panic!("intended") });
    let service = layer.layer(service_fn(|_: Request<RequestBody>| async {
        tokio::time::sleep(secs(5)).await;
        done()
    }));
    let (client, _connection) = connect_http2(service).await;
    let send = |path: &str| {
        let (mut client, request) = (client.clone(), test_support::service::post(path));
        Running::start(async move { client.send_request(request).await })
    };
    let calm = send("/calm");
    for path in ["/key", "/label", "/timeout", "/rejection"] {
        assert!(send(path).end().await.is_err(), "{path}");
    }
    assert_eq!(calm.end().await.unwrap().status(), StatusCode::OK);
}
