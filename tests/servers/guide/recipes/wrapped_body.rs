//! "Wrap the body" in `guide/hyper_and_tonic.md`.

use test_support::eventually::secs;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tonic::service::LayerExt;
use tower::{ServiceExt, service_fn};
use tower_redis_lock::{LockLayer, lock_key};
use tower_redis_lock::{OnDisconnect, RequestBody};

use super::{End, Work};

#[tokio::test]
async fn cancelled_call_keeps_its_lock_until_its_handler_has_finished() {
    let (redis, key) = (RedisServer::start().await, lock_key!("account", 7).unwrap());
    let locks = LockLayer::new(tolerant_locker(&redis.url(), "bank:"), key.clone());
    let accounts = service_fn(async |_: http::Request<RequestBody>| {
        Work::run().await.map(|()| http::Response::new(tonic::body::Body::empty()))
    });

    let locks = tower::ServiceBuilder::new()
        .map_request(|call: http::Request<tonic::body::Body>| call.map(RequestBody::new))
        .layer(locks.on_disconnect(OnDisconnect::RunToEnd));
    let accounts = locks.named_layer(accounts); // pass this to `Server::add_service`

    let call = http::Request::post("/").body(tonic::body::Body::empty()).unwrap();
    let call = Running::start(accounts.oneshot(call));
    Work::until_started(1).await;
    drop(call); // as tonic does if the client cancels
    assert!(tolerant_locker(&redis.url(), "bank:").acquire(&key).await.unwrap_err().is_busy());
    Work::end(End::Success);
    redis.until_no_key("bank:account:7", secs(20)).await;
}
