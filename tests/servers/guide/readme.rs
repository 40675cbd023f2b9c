//! The README's lock outside a request.

use axum::{Router, routing::post};
use futures_util::future::try_join;
use test_support::redis_server::RedisServer;
use test_support::service::{self, send};
use tower_redis_lock::{LockLayer, RouteKey, lock_key};

use super::advice::locker;

#[tokio::test]
#[rustfmt::skip] // keeps the lines as the README has them
async fn request_for_an_order_gets_409_while_a_job_holds_its_lock() -> Result<(), Box<dyn std::error::Error>>
{
    let redis = RedisServer::start().await;
    let locks = LockLayer::new(locker(&redis.url()), RouteKey::new("order:{id}")?.typed::<u64>("id")?);
    let app = Router::new().route("/orders/{id}/ship", post(async || ()).route_layer(locks));
    let ship = |id: u64| {
        let app = app.clone();
        async move { send(&app, service::post(&format!("/orders/{id}/ship"))).await.status }
    };
    let archive = |id: u64| {
        let request = ship(id);
        async {
            assert_eq!(request.await, 409);
            std::io::Result::Ok(())
        }
    };

    let merge = |from, to| try_join(archive(from), archive(to));

    let (locker, id, from, to) = (locker(&redis.url()), 42, 42, 7);
    test_support::recipe!("README.md", "with_lock(");
    assert_eq!(ship(id).await, 200);
    Ok(())
}
