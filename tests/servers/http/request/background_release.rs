//! `ReleaseMode::Background`: the response does not wait for the release.

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::{Request, StatusCode};
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower::ServiceExt;
use tower_redis_lock::{LockKey, LockLayer, Locker, ReleaseMode};

async fn send(locker: &Locker, key: &LockKey) -> StatusCode {
    send_with(ReleaseMode::Background, locker, key).await
}

async fn send_with(mode: ReleaseMode, locker: &Locker, key: &LockKey) -> StatusCode {
    let layer = LockLayer::new(locker.clone(), key.clone()).release(mode);
    let app = Router::new().route("/", get(async || "done").route_layer(layer));
    app.oneshot(Request::new(Body::empty())).await.unwrap().status()
}

#[test]
fn next_request_is_not_refused_if_the_runtime_of_the_last_one_stops_during_the_release() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let mut redis = second.block_on(RedisServer::start());
    let locker = tolerant_locker(&redis.url(), "p:");
    // Loads the script.
    first.block_on(send_with(ReleaseMode::BeforeResponse, &locker, &key("other")));
    assert_eq!(first.block_on(send(&locker, &key("k"))), StatusCode::OK);
    // The release is written, and its answer is not read.
    second.block_on(redis.pause());
    first.block_on(async { tokio::time::sleep(ms(1)).await });
    redis.resume();
    second.block_on(redis.until_no_key("p:k", secs(10)));
    assert_eq!(second.block_on(send(&locker, &key("k"))), StatusCode::OK);
}
