//! Which HTTP methods a layer locks. A rival holds the key, so a locked request gets 409.

use axum::Router;
use axum::routing::{any, post};
use http::{Method, Request};
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::service::{TestBody, done, request, send};
use tower::{Layer, service_fn};
use tower_http::cors::CorsLayer;
use tower_redis_lock::{LockLayer, Locker};

fn busy() -> Locker {
    let store = ScriptedStore::new();
    store.rival_takes(&key("k"));
    locker(store, quick())
}

fn preflight() -> Request<TestBody> {
    let request = Request::options("/").header("origin", "https://shop.example");
    request.header("access-control-request-method", "POST").body(TestBody::default()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn options_request_without_a_body_gets_409_from_every_kind_of_layer() {
    let by_head = LockLayer::new(busy(), key("k"));
    let by_any = Router::new().route("/", any(async || ()).layer(by_head.clone()));
    let by_function =
        Router::new().route("/", any(async || ()).layer(LockLayer::from_fn(busy(), async || key("k"))));
    let hyper = by_head.layer(service_fn(async |_| done()));
    let by_body = LockLayer::from_body_fn(busy(), async |_, _| key("k")).layer(service_fn(async |_| done()));
    for request in [preflight(), request(Method::OPTIONS, "/")] {
        assert_eq!(send(&by_any, request.clone()).await.status, 409);
        assert_eq!(send(&by_function, request.clone()).await.status, 409);
        assert_eq!(send(&hyper, request.clone()).await.status, 409);
        assert_eq!(send(&by_body, request).await.status, 409);
    }
}

#[tokio::test(start_paused = true)]
async fn preflight_passes_a_busy_lock_at_an_outer_cors_layer_and_beside_a_post_route() {
    let (locks, cors) = (LockLayer::new(busy(), key("k")), CorsLayer::permissive());
    let locked_post = || post(async || ()).route_layer(locks.clone());
    let route = |methods| Router::new().route("/", methods);
    for (name, app, status) in [
        ("any", route(any(async || ()).layer(locks.clone())).layer(cors.clone()), 200),
        ("router", route(post(async || ())).route_layer(locks.clone()).layer(cors.clone()), 200),
        ("post", route(locked_post()).layer(cors), 200),
        ("own handler", route(locked_post().options(async || ())), 200),
        ("no handler", route(locked_post()), 405),
    ] {
        assert_eq!(send(&app, preflight()).await.status, status, "{name}");
        assert_eq!(send(&app, request(Method::POST, "/")).await.status, 409, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn listed_method_is_locked_in_any_letter_case() {
    for (listed, sent, status) in [
        ("post", "POST", 409),
        ("POST", "post", 409),
        ("PropPatch", "PROPPATCH", 409),
        ("get", "HEAD", 409),
        ("GET", "head", 409),
        ("options", "OPTIONS", 409),
        ("post", "OPTIONS", 200),
        ("post", "PUT", 200),
        ("head", "GET", 200),
    ] {
        let layer = LockLayer::new(busy(), key("k")).methods([listed.parse().unwrap()]);
        let answer =
            send(&layer.layer(service_fn(async |_| done())), request(sent.parse().unwrap(), "/")).await;
        assert_eq!(answer.status, status, "{listed} {sent}");
    }
}
