//! "Authenticate outside the lock" in `guide/layers.md`: a signed-in user posts to another user's
//! order, and never sends the body.

use axum::Router;
use axum::extract::{FromRequestParts, Path, Request};
use axum::http::{StatusCode, request::Parts};
use axum::middleware::{Next, from_fn};
use axum::routing::{MethodRouter, post};
use test_support::eventually::{secs, within};
use test_support::lockers::tolerant_locker;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{HeldLock, LockLayer, Locker, RouteKey, lock_key};

use super::Server;

const SHIP: &str = "/orders/42/ship";
const STALLING_STRANGER: &[(&str, &str)] = &[("authorization", "Bearer eve"), ("content-length", "8")];

struct User(String);

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let name = head.headers.get("authorization").and_then(|value| value.to_str().ok());
        name.map(|name| Self(name.to_owned())).ok_or(StatusCode::UNAUTHORIZED)
    }
}

impl User {
    async fn check_owns(&self, order: u64) -> Result<(), StatusCode> {
        if (&*self.0, order) == ("Bearer ada", 42) { Ok(()) } else { Err(StatusCode::FORBIDDEN) }
    }
}

async fn ship(_lock: HeldLock, user: User, Path(id): Path<u64>, _body: String) -> Result<(), StatusCode> {
    user.check_owns(id).await
}

fn in_the_handler(locker: Locker) -> MethodRouter {
    post(ship).route_layer(LockLayer::new(
        locker,
        RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
    ))
}

fn in_a_middleware(locker: Locker) -> MethodRouter {
    let authorize = async |user: User, Path(id): Path<u64>, request: Request, next: Next| {
        user.check_owns(id).await?;
        Ok::<_, StatusCode>(next.run(request).await)
    };
    in_the_handler(locker).route_layer(from_fn(authorize))
}

fn in_the_key_function(locker: Locker) -> MethodRouter {
    test_support::recipe!("guide/layers.md", "own_order");
    post(ship).route_layer(LockLayer::from_fn(locker, own_order))
}

async fn shop(redis: &RedisServer, route: fn(Locker) -> MethodRouter) -> Server {
    let route = route(tolerant_locker(&redis.url(), "shop:"));
    Server::start(Router::new().route("/orders/{id}/ship", route)).await
}

#[tokio::test]
async fn stranger_who_stalls_blocks_the_owner_if_only_the_handler_authorizes() {
    let redis = RedisServer::start().await;
    let shop = shop(&redis, in_the_handler).await;
    let _stranger = RawRequest::send_with(shop.address, "POST", SHIP, STALLING_STRANGER).await;
    redis.until_key("shop:order:42").await;
    assert_eq!(shop.http.post_json(SHIP, "ada", "{}").await.status, 409);
}

#[tokio::test]
async fn stranger_gets_403_without_sending_the_body_even_for_a_busy_order_and_the_owner_is_served() {
    for route in [in_a_middleware, in_the_key_function] {
        let redis = RedisServer::start().await;
        let shop = shop(&redis, route).await;
        let mut stranger = RawRequest::send_with(shop.address, "POST", SHIP, STALLING_STRANGER).await;
        // Sooner than the `body_timeout` of 30 s.
        within("the refusal", secs(20), stranger.read_until("HTTP/1.1 403")).await;
        assert_eq!(shop.http.post_json(SHIP, "ada", "{}").await.status, 200);

        redis.rival_takes("shop:order:42").await;
        assert_eq!(shop.http.post_json(SHIP, "eve", "{}").await.status, 403);
    }
}
