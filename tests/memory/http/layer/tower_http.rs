//! The layer together with those of tower-http, in the documented orders.

use axum::Router;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{secs, within};
use tower::{Layer, ServiceBuilder, ServiceExt};
use tower_http::cors::CorsLayer;
use tower_http::normalize_path::NormalizePathLayer;
use tower_http::timeout::TimeoutLayer;
use tower_http::trace::TraceLayer;
use tower_redis_lock::{HeldLock, LockLayer, RouteKey};

fn locks(store: &ScriptedStore) -> LockLayer {
    let settings = quick().max_wait(secs(60));
    LockLayer::new(
        locker(store.clone(), settings),
        RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
    )
}

async fn ship(_lock: HeldLock, Path(id): Path<String>) -> String {
    if id == "slow" {
        std::future::pending::<()>().await;
    }
    id
}

fn time_limit() -> TimeoutLayer {
    TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, secs(5))
}

async fn status(app: &Router, path: &str) -> StatusCode {
    let request = Request::post(path).header("origin", "http://shop.example").body(Body::empty()).unwrap();
    let response = within("a response", secs(30), app.clone().oneshot(request)).await.unwrap();
    assert!(response.headers().contains_key("access-control-allow-origin"), "{path}");
    response.status()
}

#[tokio::test(start_paused = true)]
async fn timeout_layers_around_the_lock_layer_give_504_for_a_slow_handler_or_a_long_wait() {
    let store = ScriptedStore::new();
    let layers = ServiceBuilder::new()
        .layer(TraceLayer::new_for_http())
        .layer(CorsLayer::permissive())
        .layer(time_limit())
        .layer(locks(&store))
        .layer(TraceLayer::new_for_http())
        .layer(time_limit())
        .layer(CorsLayer::permissive());
    let whole = Router::new().route("/orders/{id}", post(ship)).route_layer(layers.clone());
    let handler = Router::new().route("/orders/{id}", post(ship).route_layer(layers));
    let rival = store.rival_takes(&key("order:held"));
    for app in [whole, handler] {
        assert_eq!(status(&app, "/orders/42").await, StatusCode::OK);
        assert_eq!(status(&app, "/orders/slow").await, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(status(&app, "/orders/held").await, StatusCode::GATEWAY_TIMEOUT, "while waiting");
    }
    store.free_as(&key("order:held"), &rival);
}

/// The inner router gets another path than the client has sent.
#[tokio::test(start_paused = true)]
async fn request_is_still_locked_after_middleware_trims_its_trailing_slash() {
    let store = ScriptedStore::new();
    let settings = quick();
    let layer = LockLayer::new(
        locker(store.clone(), settings),
        RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
    );
    let orders = Router::new().route("/orders/{id}/ship", post(ship).route_layer(layer));
    let app = Router::new()
        .nest_service("/trim", NormalizePathLayer::trim_trailing_slash().layer(orders.clone()))
        .merge(orders)
        .layer(CorsLayer::permissive());
    for path in ["/trim/orders/42/ship/", "/trim/orders/42/ship", "/trim/orders/42/ship//", "/orders/42/ship"]
    {
        assert_eq!(status(&app, path).await, StatusCode::OK, "{path}");
        let rival = store.rival_takes(&key("order:42"));
        assert_eq!(status(&app, path).await, StatusCode::CONFLICT, "{path}");
        store.free_as(&key("order:42"), &rival);
    }
}
