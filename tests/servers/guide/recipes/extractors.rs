//! The layers in the documentation of `KeyExtractor` and `HeaderKey`.

use axum::body::Body;
use axum::extract::{Path, Request};
use axum::{Router, middleware::map_request, routing::MethodRouter, routing::post};
use http::HeaderMap;
use http::request::Parts;
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower::BoxError;
use tower_redis_lock::{
    FromFn, HeaderKey, KeyError, LockKey, LockLayer, Locker, PathKey, RouteKey, lock_key,
};

use super::semaphore::semaphore_per_tenant;
use super::{End, Server, Work};

#[derive(Clone)]
struct UserId(u64);

fn wiki_layers(locker: Locker) -> Result<[LockLayer; 2], BoxError> {
    test_support::recipe!("src/http/extractor/mod.rs", "per_page");
    Ok([per_page, per_user])
}

fn per_customer(locker: Locker) -> Result<LockLayer, BoxError> {
    test_support::recipe!("src/http/extractor/header.rs", "x-customer");
    Ok(layer)
}

fn per_order_of_a_tenant(locker: Locker) -> LockLayer<FromFn<Body>> {
    test_support::recipe!("src/http/extractor/header.rs", "x-tenant");
    layer.name("orders")
}

fn write() -> MethodRouter {
    post(async || Work::run().await.unwrap()).put(async || ())
}

async fn gateway(mut request: Request) -> Request {
    request.headers_mut().insert("x-customer", 7.into());
    request.headers_mut().insert("x-tenant", "acme".parse().unwrap());
    request.extensions_mut().insert(UserId(7));
    request
}

/// Checks that `second` gets 409 during the work of `first`, even if the first client has left.
async fn check_excludes(locked: fn(Locker) -> MethodRouter, first: &'static str, second: &str) {
    let redis = RedisServer::start().await;
    let write = locked(tolerant_locker(&redis.url(), "shop:"));
    let app = Router::new().route("/orders/{id}", write.clone()).route("/{kind}/{*id}", write);
    let server = Server::start(app.layer(map_request(gateway))).await;
    let second_status = async || server.http.send(http::Method::PUT, second).await.unwrap().status;

    let request = server.begin(first).await;
    assert_eq!(second_status().await, 409);
    Work::end(End::Success);
    assert_eq!(request.end().await.status, 200);
    assert_eq!(second_status().await, 200);

    server.disconnect_during(first).await;
    assert_eq!(second_status().await, 409, "after a disconnect");
}

#[tokio::test]
async fn another_spelling_of_a_busy_wiki_page_gets_409() {
    check_excludes(
        |locker| write().route_layer(wiki_layers(locker).unwrap()[0].clone()),
        "/wiki/C++",
        "/wiki/C%2B%2B",
    )
    .await;
}

#[tokio::test]
async fn second_request_of_a_user_gets_409() {
    check_excludes(
        |locker| write().route_layer(wiki_layers(locker).unwrap()[1].clone()),
        "/drafts/1",
        "/drafts/2",
    )
    .await;
}

#[tokio::test]
async fn second_request_of_a_customer_gets_409() {
    check_excludes(|locker| write().route_layer(per_customer(locker).unwrap()), "/bills/1", "/bills/2").await;
}

#[tokio::test]
async fn another_spelling_of_a_tenants_busy_order_gets_409() {
    check_excludes(|locker| write().route_layer(per_order_of_a_tenant(locker)), "/orders/42", "/orders/042")
        .await;
}

#[tokio::test]
async fn each_layer_frees_its_key_after_a_panic_and_serves_a_retry_after_a_redis_restart() {
    const PATH: &str = "/wiki/7/42";
    let mut redis = RedisServer::start().await;
    let locker = || tolerant_locker(&redis.url(), "shop:");
    let layers = [
        wiki_layers(locker()).unwrap()[0].clone(),
        wiki_layers(locker()).unwrap()[1].clone(),
        per_customer(locker()).unwrap(),
        semaphore_per_tenant(locker()),
    ];
    for locks in layers {
        let write = post(async || Work::run().await.unwrap()).route_layer(locks);
        let app = Router::new().route("/wiki/{tenant}/{id}", write).layer(map_request(gateway));
        let server = Server::start(app).await;
        Work::end(End::Panic);
        assert!(server.http.send(http::Method::POST, PATH).await.is_err());
        eventually("the release", secs(20), async || redis.keys("shop:*").await.is_empty()).await;

        let request = server.begin(PATH).await;
        redis.restart().await;
        assert_eq!(request.end().await.status, 500);
        Work::end(End::Success);
        assert_eq!(server.retry(PATH).await.status, 200);
    }
}

/// "The path" in `guide/keys.md` states this limit.
#[tokio::test]
async fn wildcard_locks_a_path_with_a_trailing_slash_separately_unless_a_key_function_normalises_it() {
    let redis = RedisServer::start().await;
    let locker = || tolerant_locker(&redis.url(), "shop:");
    let normalised = async |Path(path): Path<String>| lock_key!("normalised", path.trim_end_matches('/'));
    let by_route =
        LockLayer::new(locker(), RouteKey::new("package:{path}").unwrap().typed::<String>("path").unwrap());
    let write = post(async || Work::run().await.unwrap()).get(async || ());
    for (route, status) in [
        (write.clone().route_layer(by_route), 200),
        (write.route_layer(LockLayer::from_fn(locker(), normalised)), 409),
    ] {
        let server = Server::start(Router::new().route("/{*path}", route)).await;
        let _running = server.begin("/q").await;
        assert_eq!(server.http.get("/q").await.status, 409);
        assert_eq!(server.http.get("/q/").await.status, status);
    }
}
