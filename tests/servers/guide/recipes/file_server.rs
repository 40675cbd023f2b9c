//! "A file server" in the documentation of `LockLayer::from_body_fn`, served by hyper.

use std::convert::Infallible;

use http::{Request, Response, Uri, request::Parts};
use http_body_util::{BodyExt, Either};
use hyper::body::{Body as _, Incoming};
use percent_encoding::percent_decode_str;
use test_support::doubles::recorded::Recorded;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{TestBody, connect};
use tower::{BoxError, Layer, ServiceExt, service_fn, util::BoxCloneService};
use tower_redis_lock::telemetry::names::BYPASSED;
use tower_redis_lock::{FromFn, KeyError, LockLayer, LockedBody, Locker, RequestBody, lock_key};

use super::{Service, Work, at};

test_support::recipe!("src/http/layer/from_body_fn.rs", "fn file_locks");

test_support::recipe!("src/http/layer/from_body_fn.rs", "fn route");

pub(super) fn locks_of_files(locker: Locker) -> LockLayer<FromFn<RequestBody>> {
    file_locks(locker)
}

async fn serve_unlocked(_request: Request<Incoming>) -> Response<String> {
    Response::default()
}

fn normalise(path: &str) -> Result<String, KeyError> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    let names: Vec<_> = path.split('/').filter(|name| !["", "."].contains(name)).collect();
    if names.contains(&"..") {
        Err(KeyError::Invalid("the path contains ..".into()))
    } else if names.is_empty() {
        Ok("/".to_owned())
    } else {
        Ok(names.join("/"))
    }
}

async fn count_bytes(request: Request<RequestBody>) -> Result<Response<TestBody>, BoxError> {
    let bytes = request.into_body().collect().await?.to_bytes().len();
    Ok(Response::builder().header("received", bytes).body(TestBody::default())?)
}

async fn send(locker: &Locker, request: Request<TestBody>) -> Response<()> {
    let (mut client, _tasks) = connect(file_locks(locker.clone()).layer(service_fn(count_bytes))).await;
    client.send_request(request).await.unwrap().map(drop)
}

#[tokio::test(start_paused = true)]
async fn upload_of_4_mib_reaches_the_handler() {
    let request = Request::put("/a").body(vec![7; 4 << 20].into()).unwrap();
    let response = send(&Service::starting_at(at(0, 0)).instance(), request).await;
    assert_eq!(response.headers()["received"], "4194304");
}

#[tokio::test(start_paused = true)]
async fn write_or_move_gets_409_for_each_spelling_of_a_locked_path_and_a_read_gets_200() {
    let service = Service::starting_at(at(0, 0));
    let _held = service.instance().acquire_unsupervised(&lock_key!("file", "docs/a").unwrap()).await.unwrap();
    for (method, path, destination, status) in [
        ("PUT", "/docs/a", "", 409),
        ("DELETE", "/docs//./%61", "", 409),
        ("MOVE", "/docs/a", "/b", 409),
        ("MOVE", "/b", "http://files/docs/%61", 409),
        ("MOVE", "/b", "/c", 200),
        ("MOVE", "/b", "/b", 200),
        ("MOVE", "/b", "", 400),
        ("PUT", "/b/../docs/a", "", 400),
        ("GET", "/docs/a", "", 200),
    ] {
        let request = Request::builder().method(method).uri(path).header("destination", destination);
        let response = send(&service.instance(), request.body(TestBody::default()).unwrap()).await;
        assert_eq!(response.status(), status, "{method} {path} {destination}");
    }
}

/// Sends a request to an instance of its own. A `PUT` runs until the test ends.
async fn status_of(url: String, method: &str, path: &str, destination: &str) -> u16 {
    let body = if method == "LOCK" { "<lockinfo/>" } else { "" };
    let request = Request::builder().method(method).uri(path).header("destination", destination);
    status_of_request(url, request.body(body.into()).unwrap()).await
}

async fn status_of_request(url: String, request: Request<TestBody>) -> u16 {
    let write = service_fn(async |request: Request<RequestBody>| {
        if request.method() == "PUT" {
            Work::run().await.unwrap();
        }
        Ok(Response::default())
    });
    let uploads: Locked = BoxCloneService::new(file_locks(tolerant_locker(&url, "files:")).layer(write));
    let (mut client, _tasks) = connect(service_fn(move |request| route(request, uploads.clone()))).await;
    client.send_request(request).await.unwrap().status().as_u16()
}

#[tokio::test]
async fn each_method_that_changes_a_file_gets_409_during_its_put() {
    let redis = RedisServer::start().await;
    let _put = Running::start(status_of(redis.url(), "PUT", "/docs/a", ""));
    Work::until_started(1).await;
    // The methods of RFC 9110, 5789 and 4918 that can create, change or remove their target.
    for method in ["PUT", "PATCH", "POST", "DELETE", "MKCOL", "PROPPATCH", "LOCK", "MOVE"] {
        assert_eq!(status_of(redis.url(), method, "/docs/%61", "/b").await, 409, "{method}");
    }
    for (method, path, destination, status) in [
        ("COPY", "/b", "http://files/docs/%61", 409),
        ("COPY", "/docs/a", "/b", 409),
        ("COPY", "/b", "/c", 200),
        ("COPY", "/b", "", 400),
        ("PROPPATCH", "/", "", 200),
        ("DELETE", "/docs", "", 200), // the limit that the page states
    ] {
        assert_eq!(status_of(redis.url(), method, path, destination).await, status, "{method} {path}");
    }
}

/// `TowerLockNotLocking` fires only if requests are counted as bypassed.
#[tokio::test]
async fn reads_get_200_during_a_put_and_are_not_counted_as_bypassed() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let _put = Running::start(status_of(redis.url(), "PUT", "/a", ""));
    Work::until_started(1).await;
    for method in ["GET", "HEAD", "OPTIONS", "PROPFIND", "REPORT"] {
        assert_eq!(status_of(redis.url(), method, "/a", "").await, 200, "{method}");
    }
    assert_eq!((recorded.acquisitions("acquired"), recorded.sum(BYPASSED, &[])), (1.0, 0.0));
}

#[tokio::test]
async fn client_can_refresh_and_release_its_webdav_lock_during_its_put() {
    let redis = RedisServer::start().await;
    let _put = Running::start(status_of(redis.url(), "PUT", "/a", ""));
    Work::until_started(1).await;
    for method in ["LOCK", "UNLOCK"] {
        let request = Request::builder().method(method).uri("/a").body(TestBody::default()).unwrap();
        assert_eq!(status_of_request(redis.url(), request).await, 200, "{method}");
    }
}
