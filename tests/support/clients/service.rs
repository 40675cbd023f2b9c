//! Requests to a tower service, without a network.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tower::util::BoxCloneService;
use tower::{BoxError, Layer, Service, ServiceExt, service_fn};
use tower_redis_lock::{
    KeyError, LockKey, LockLayer, LockService, Locker, OnStoreError, Rejection, Unguarded,
};

use super::running::Running;

pub type TestBody = Full<Bytes>;

/// The lock key is the path.
pub fn by_path(parts: &Parts) -> Result<LockKey, KeyError> {
    LockKey::without_escaping(parts.uri.path())
}

pub fn post(path: &str) -> Request<TestBody> {
    request(Method::POST, path)
}

pub fn request(method: Method, path: &str) -> Request<TestBody> {
    Request::builder().method(method).uri(path).body(Full::default()).unwrap()
}

pub fn done() -> Result<Response<TestBody>, Infallible> {
    Ok(Response::new(Full::from("done")))
}

/// A locked service with `OnStoreError::Proceed`. Its handler works for `work`, and then answers
/// "locked" or "unlocked".
pub fn proceeding(
    locker: Locker,
    work: Duration,
) -> LockService<BoxCloneService<Request<TestBody>, Response<TestBody>, Infallible>> {
    let handler = service_fn(move |request: Request<TestBody>| async move {
        let is_unguarded = request.extensions().get::<Unguarded>().is_some();
        tokio::time::sleep(work).await;
        Ok(Response::new(Full::from(if is_unguarded { "unlocked" } else { "locked" })))
    });
    LockLayer::new(locker, by_path).on_store_error(OnStoreError::Proceed).layer(handler.boxed_clone())
}

/// Serves HTTP/1 on an in-memory connection. Returns the client, and the tasks of both ends.
pub async fn connect<S, B>(service: S) -> (SendRequest<TestBody>, [Running<()>; 2])
where
    S: Service<Request<Incoming>, Response = Response<B>, Future: Send> + Clone + Send + 'static,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (ours, theirs) = tokio::io::duplex(1024);
    let server = Running::start(async move {
        let connection = hyper::server::conn::http1::Builder::new();
        let service = TowerToHyperService::new(service);
        // Some tests end the connection early.
        let _ = connection.serve_connection(TokioIo::new(theirs), service).await;
    });
    let (client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(ours)).await.unwrap();
    let client_side = Running::start(async move {
        let _ = connection.await;
    });
    (client, [server, client_side])
}

/// A response whose body has been read.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub rejection: Option<Rejection>,
    pub text: String,
}

/// Sends one request and reads the whole answer.
pub async fn send<S, B>(service: &S, request: Request<TestBody>) -> Answer
where
    S: Service<Request<TestBody>, Response = Response<B>> + Clone,
    S::Error: std::fmt::Debug,
    B: http_body::Body<Data = Bytes>,
    B::Error: std::fmt::Debug,
{
    let response = service.clone().oneshot(request).await.expect("the service answers");
    let (head, body) = response.into_parts();
    let bytes = body.collect().await.expect("a whole body").to_bytes();
    Answer {
        status: head.status,
        headers: head.headers,
        rejection: head.extensions.get::<Rejection>().cloned(),
        text: String::from_utf8(bytes.to_vec()).expect("text"),
    }
}
