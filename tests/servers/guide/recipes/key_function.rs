//! "A key function runs before the wait" in `guide/keys.md`. Each test runs with and without its remedy.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use axum::Router;
use axum::extract::{FromRequestParts, Path};
use axum::http::{StatusCode, request::Parts};
use axum::routing::{MethodRouter, post};
use test_support::eventually::{eventually, secs};
use test_support::lockers::{patient_locker, waiting_locker};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{HeldLock, LockLayer, lock_key};

use super::{End, Server, Work};

thread_local! {
    static OWNER: Cell<&'static str> = const { Cell::new("") };
    static OWNER_CHECKS: Cell<usize> = const { Cell::new(0) };
    static DELIVERIES: RefCell<HashSet<u64>> = RefCell::default();
}

struct User(String);

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        let token = head.headers.get("authorization").and_then(|value| value.to_str().ok());
        let name = token.and_then(|token| token.strip_prefix("Bearer "));
        name.map(|name| Self(name.to_owned())).ok_or(StatusCode::UNAUTHORIZED)
    }
}

impl User {
    async fn check_owns(&self, _order: u64) -> Result<(), StatusCode> {
        OWNER_CHECKS.set(OWNER_CHECKS.get() + 1);
        if self.0 == OWNER.get() { Ok(()) } else { Err(StatusCode::FORBIDDEN) }
    }
}

async fn give_to_bob(_lock: HeldLock) {
    Work::run().await.unwrap();
    OWNER.set("bob");
}

/// Ada's request to ship waits while her earlier request gives the order to Bob. Returns its status.
async fn status_of_the_former_owner(ship: MethodRouter) -> StatusCode {
    OWNER.set("ada");
    let redis = RedisServer::start().await;
    test_support::recipe!("guide/layers.md", "own_order");
    let routes = Router::new().route("/{id}/give", post(give_to_bob)).route("/{id}/ship", ship);
    let shop =
        Server::start(routes.route_layer(LockLayer::from_fn(patient_locker(&redis.url()), own_order))).await;
    let send = |path, user| {
        let http = shop.http.clone();
        Running::start(async move { http.post_json(path, user, "").await.status })
    };
    let (started, checks) = (Work::started(), OWNER_CHECKS.get());
    let giving = send("/42/give", "ada");
    Work::until_started(started + 1).await;
    let shipping = send("/42/ship", "ada");
    eventually("the second key function", secs(60), async || OWNER_CHECKS.get() == checks + 2).await;
    Work::end(End::Success);
    assert_eq!(giving.end().await, 200);
    let status = shipping.end().await;
    assert_eq!(send("/42/ship", "bob").end().await, 200);
    status
}

#[tokio::test]
async fn former_owner_whose_request_was_waiting_gets_200_unless_the_handler_checks_again() {
    assert_eq!(status_of_the_former_owner(post(async |_: HeldLock| ())).await, 200);
    let checks_again = async |_: HeldLock, user: User, Path(id): Path<u64>| user.check_owns(id).await;
    assert_eq!(status_of_the_former_owner(post(checks_again)).await, 403);
}

/// The id of a webhook's delivery whose sender is verified.
struct Verified(u64);

impl<S: Send + Sync> FromRequestParts<S> for Verified {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, StatusCode> {
        let User(sender) = User::from_request_parts(head, state).await?;
        let Path(id) = Path::from_request_parts(head, state).await.map_err(|_| StatusCode::NOT_FOUND)?;
        if sender == "provider" { Ok(Self(id)) } else { Err(StatusCode::UNAUTHORIZED) }
    }
}

/// Like [`Verified`], but records the id, and acknowledges a duplicate with 200.
struct Recorded;

impl<S: Send + Sync> FromRequestParts<S> for Recorded {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, StatusCode> {
        let Verified(id) = Verified::from_request_parts(head, state).await?;
        if DELIVERIES.with_borrow_mut(|seen| seen.insert(id)) { Ok(Self) } else { Err(StatusCode::OK) }
    }
}

async fn handle_event() -> Result<(), StatusCode> {
    Work::run().await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Serves a webhook, and sends it delivery 7 while the order is busy.
async fn after_a_409(redis: &RedisServer, route: MethodRouter) -> Server {
    let shop = Server::start(Router::new().route("/deliveries/{id}", route)).await;
    redis.rival_takes("p:order:42").await;
    assert_eq!(shop.http.post_json("/deliveries/7", "eve", "").await.status, 401);
    assert_eq!(deliver(&shop).await, 409);
    redis.command::<()>(&["DEL", "p:order:42"]).await;
    shop
}

async fn deliver(shop: &Server) -> StatusCode {
    shop.http.post_json("/deliveries/7", "provider", "").await.status
}

#[tokio::test]
async fn webhook_retry_after_a_409_is_lost_if_the_key_function_records_the_delivery() {
    let redis = RedisServer::start().await;
    let per_order = async |_: Recorded| lock_key!("order", 42);
    let locks = LockLayer::from_fn(waiting_locker(&redis.url(), secs(0)), per_order);
    let shop = after_a_409(&redis, post(handle_event).route_layer(locks)).await;
    assert_eq!(deliver(&shop).await, 200);
    assert_eq!(Work::started(), 0);
}

#[tokio::test]
async fn webhook_is_handled_once_after_a_409_and_a_500_if_the_handler_records_the_delivery_with_its_work() {
    let redis = RedisServer::start().await;
    let per_order = async |_: Verified| lock_key!("order", 42);
    let locks = LockLayer::from_fn(waiting_locker(&redis.url(), secs(0)), per_order);
    let handler = async |_: HeldLock, Verified(id): Verified| {
        if !DELIVERIES.with_borrow(|seen| seen.contains(&id)) {
            handle_event().await?;
            DELIVERIES.with_borrow_mut(|seen| seen.insert(id));
        }
        Ok::<_, StatusCode>(())
    };
    let shop = after_a_409(&redis, post(handler).route_layer(locks)).await;
    Work::end(End::Error);
    Work::end(End::Success);
    assert_eq!([deliver(&shop).await, deliver(&shop).await, deliver(&shop).await], [500, 200, 200]);
    assert_eq!(Work::started(), 2, "one failure and one success");
}
