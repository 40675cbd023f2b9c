//! Request bodies that the layer can check, and the warning about the others.

use http::{Method, Request, Version};
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::service::{TestBody, done};
use tower::{Layer, ServiceExt, service_fn};
use tower_redis_lock::{LockLayer, OnDisconnect, RequestBody};

fn locks(mode: OnDisconnect) -> LockLayer {
    LockLayer::new(locker(ScriptedStore::new(), quick()), key("k")).on_disconnect(mode)
}

async fn send(locks: &LockLayer, method: Method, version: Version, body: impl Send + 'static) {
    let request = Request::builder().method(method).version(version).body(body).unwrap();
    let response = locks.layer(service_fn(async |_| done())).oneshot(request).await;
    assert_eq!(response.unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn run_to_end_with_an_unknown_body_type_warns_once_per_layer_with_the_type_and_the_remedy() {
    let (log, base) = (Logged::start(), locks(OnDisconnect::RunToEnd));
    let layers = [base.clone().name("files"), base.name("photos"), locks(OnDisconnect::RunToEnd)];
    for locks in layers.iter().cycle().take(9) {
        send(locks, Method::PUT, Version::HTTP_2, TestBody::from("row")).await;
    }
    let lines = log.lines_with("request body cannot be checked");
    assert_eq!(lines.len(), 3, "{}", log.text());
    for part in ["WARN", "photos", "Full<", "RequestBody::new"] {
        assert!(lines[1].contains(part), "{}", lines[1]);
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_would_not_gain_a_check_from_a_wrapped_body_logs_no_warning() {
    let (log, to_end, body) = (Logged::start(), locks(OnDisconnect::RunToEnd), || TestBody::from("row"));
    send(&to_end, Method::PUT, Version::HTTP_2, RequestBody::new(body())).await;
    send(&to_end, Method::PUT, Version::HTTP_2, axum::body::Body::new(body())).await;
    send(&to_end, Method::PUT, Version::HTTP_2, axum::body::Body::empty()).await;
    send(&to_end, Method::PUT, Version::HTTP_11, body()).await;
    send(&to_end, Method::GET, Version::HTTP_2, body()).await;
    send(&locks(OnDisconnect::Stop), Method::PUT, Version::HTTP_2, body()).await;
    assert_eq!(log.lines_with("WARN"), [""; 0]);
}
