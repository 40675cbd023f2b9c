//! "A file server" in the documentation of `LockLayer::from_body_fn`, served by hyper.

use http::{Method, Request, Response, Uri, request::Parts};
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use test_support::service::{TestBody, connect};
use tower::{BoxError, Layer, service_fn};
use tower_redis_lock::{FromFn, KeyError, LockLayer, Locker, OnDisconnect, RequestBody, lock_key};

use super::{Service, at};

pub(super) fn file_locks(locker: Locker) -> LockLayer<FromFn<RequestBody>> {
    let keys = async |head: Parts, _empty| {
        let mut keys = vec![lock_key!("file", normalise(head.uri.path())?)];
        if head.method == "MOVE" {
            let target = head.headers.get("destination").and_then(|url| Uri::try_from(url.as_bytes()).ok());
            keys.push(lock_key!("file", normalise(target.ok_or(KeyError::Missing)?.path())?));
        }
        Ok::<_, KeyError>(keys)
    };
    LockLayer::from_body_fn(locker, keys)
        .read_body_if(|_| false) // streams uploads of any size, for up to `max_hold`
        .methods([Method::PUT, Method::DELETE, "MOVE".parse().unwrap()])
        .on_disconnect(OnDisconnect::RunToEnd)
}

fn normalise(path: &str) -> Result<String, KeyError> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    let names: Vec<_> = path.split('/').filter(|name| !["", "."].contains(name)).collect();
    if names.contains(&"..") {
        Err(KeyError::Invalid("the path contains ..".into()))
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
    let _held = service.instance().acquire(&lock_key!("file", "docs/a").unwrap()).await.unwrap();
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
