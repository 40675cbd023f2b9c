//! Request bodies that need no wrapper.

use bytes::Bytes;
use http::{Request, Version};
use http_body_util::{Empty, Full};
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::service::done;
use tower::{Layer, ServiceExt, service_fn};
use tower_redis_lock::{CheckableBody, LockLayer, RequestBody};

struct Parsed;

impl CheckableBody for Parsed {}

async fn send(body: impl CheckableBody) {
    let locks = LockLayer::new(locker(ScriptedStore::new(), quick()), key("k"));
    let request = Request::put("/").version(Version::HTTP_2).body(body).unwrap();
    let response = locks.layer(service_fn(async |_| done())).oneshot(request).await;
    assert_eq!(response.unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn layer_accepts_bodies_that_it_can_check_or_that_are_complete() {
    send(axum::body::Body::from("row")).await;
    send(RequestBody::new(String::from("row"))).await;
    send(String::from("row")).await;
    send(Full::<Bytes>::from("row")).await;
    send(Empty::<Bytes>::new()).await;
    send(()).await;
    send(Parsed).await;
}
