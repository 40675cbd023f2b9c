//! "Wrap the body" in `guide/hyper_and_tonic.md`.

use test_support::eventually::secs;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower::{ServiceExt, service_fn};
use tower_redis_lock::{LockLayer, lock_key};

use super::{End, Work};

#[tokio::test]
async fn call_keeps_its_lock_if_cancelled_frees_it_after_a_panic_and_is_stopped_by_a_redis_restart() {
    let (mut redis, key) = (RedisServer::start().await, lock_key!("account", 7).unwrap());
    let locks = LockLayer::new(tolerant_locker(&redis.url(), "bank:"), key.clone());
    let accounts = service_fn(async |_: http::Request<RequestBody>| {
        Work::run().await.map(|()| http::Response::new(tonic::body::Body::empty()))
    });

    test_support::recipe!("guide/hyper_and_tonic.md", "Server::add_service");

    let start = || {
        let call = http::Request::post("/").header("content-type", "application/grpc");
        Running::start(accounts.clone().oneshot(call.body(tonic::body::Body::empty()).unwrap()))
    };
    let call = start();
    Work::until_started(1).await;
    drop(call); // as tonic does if the client cancels
    assert!(tolerant_locker(&redis.url(), "bank:").acquire_unsupervised(&key).await.unwrap_err().is_busy());
    Work::end(End::Success);
    redis.until_no_key("bank:account:7", secs(20)).await;

    Work::end(End::Panic);
    assert!(tokio::spawn(start().end()).await.unwrap_err().is_panic());
    redis.until_no_key("bank:account:7", secs(20)).await;

    let interrupted = start();
    Work::until_started(3).await;
    redis.restart().await;
    let status = tonic::Status::from_header_map(interrupted.end().await.unwrap().headers());
    assert_eq!(status.unwrap().code(), tonic::Code::Internal);
}
