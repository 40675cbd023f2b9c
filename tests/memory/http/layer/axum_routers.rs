//! The layer in axum: as `route_layer`, as `layer`, in a `ServiceBuilder`, in nested routers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http_body_util::BodyExt;
use jiff::{Timestamp, ZonedDateTime};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use tower::{Layer, ServiceBuilder, ServiceExt};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::BYPASSED;
use tower_redis_lock::{
    HeldLock, Keys, LockKey, LockLayer, Locker, OnStoreError, PathKey, Rejection, RouteKey,
};

/// Locks the parameter `id`.
fn layer(store: &ScriptedStore) -> LockLayer {
    LockLayer::new(
        locker(store.clone(), quick()),
        RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
    )
}

async fn ship(held: HeldLock, Path(id): Path<String>) -> String {
    format!("{id} under {}", held.key())
}

async fn send(app: &Router, method: Method, path: &str) -> (StatusCode, String) {
    let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
    let response = app.clone().oneshot(request).await.unwrap();
    let status = response.status();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(bytes.to_vec()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn route_layer_locks_only_the_routes_added_before_it() {
    let store = ScriptedStore::new();
    let app = Router::new()
        .route("/orders/{id}/ship", post(ship))
        .route_layer(layer(&store))
        .route("/orders/{id}", get(|| async { "shown" }));
    let answer = send(&app, Method::POST, "/orders/42/ship").await;
    assert_eq!(answer, (StatusCode::OK, "42 under order:42".to_owned()));
    assert_eq!(store.count(Op::Acquire), 1);
    assert_eq!(send(&app, Method::GET, "/orders/42").await.1, "shown");
    assert_eq!(store.count(Op::Acquire), 1);
    store.rival_takes(&key("order:42"));
    assert_eq!(send(&app, Method::POST, "/orders/42/ship").await.0, StatusCode::CONFLICT);
    assert_eq!(send(&app, Method::POST, "/orders/43/ship").await.0, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn paths_that_differ_in_percent_encoding_or_query_share_one_lock() {
    let store = ScriptedStore::new();
    let app = Router::new().route("/orders/{id}", post(ship)).route_layer(layer(&store));
    store.rival_takes(&key("order:42"));
    for same in ["/orders/42", "/orders/%34%32", "/orders/42?x=1", "/orders/4%32?"] {
        assert_eq!(send(&app, Method::POST, same).await.0, StatusCode::CONFLICT, "{same}");
    }
    let asked = store.commands();
    for other in
        ["/orders/./42", "/orders/%2e/42", "/orders/x/../42", "/orders//42", "/orders/42/", "/ORDERS/42"]
    {
        assert_eq!(send(&app, Method::POST, other).await.0, StatusCode::NOT_FOUND, "{other}");
    }
    assert_eq!(store.commands(), asked, "a path without a route is not locked");
    let answer = send(&app, Method::POST, "/orders/42;v=1").await;
    assert_eq!(answer, (StatusCode::OK, "42;v=1 under order:42;v=1".to_owned()));
    assert_eq!(send(&app, Method::POST, "/orders/%ff").await.0, StatusCode::BAD_REQUEST);
}

#[tokio::test(start_paused = true)]
async fn requests_that_get_404_or_405_send_no_store_command() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locks = layer(&store);
    let only_post = locks.clone().methods([Method::POST]);
    let plain = Router::new().route("/orders/{id}", post(ship));
    let apps = [
        plain.clone().layer(only_post.clone()),
        plain.clone().route_layer(only_post),
        Router::new().route("/orders/{id}", post(ship).route_layer(locks)),
    ];
    send(&apps[0], Method::POST, "/orders/1").await;
    let (commands, series) = (store.commands(), recorded.metrics().series());
    for app in &apps {
        for number in 0..100 {
            let path = format!("/nope/{number}");
            assert_eq!(send(app, Method::POST, &path).await, send(&plain, Method::POST, &path).await);
        }
        for method in [Method::DELETE, Method::GET, Method::from_bytes(b"ABC123").unwrap()] {
            let answer = send(app, method.clone(), "/orders/1").await;
            assert_eq!(answer, send(&plain, method, "/orders/1").await);
            assert_eq!(answer.0, StatusCode::METHOD_NOT_ALLOWED);
        }
    }
    assert_eq!(store.commands(), commands);
    assert_eq!(recorded.metrics().series(), series);
    assert!(recorded.sum(BYPASSED, &[]) > 0.0, "the outer layers counted them as bypassed");
}

#[tokio::test(start_paused = true)]
async fn key_in_a_nested_router_contains_the_path_parameter() {
    let store = ScriptedStore::new();
    let locks = layer(&store);
    let orders = Router::new().route("/{id}", post(ship)).route_layer(locks);
    let v1 = Router::new().nest("/orders", orders);
    let app = Router::new().nest("/api", Router::new().nest("/v1", v1));
    let answer = send(&app, Method::POST, "/api/v1/orders/42").await;
    assert_eq!(answer, (StatusCode::OK, "42 under order:42".to_owned()));
    assert_eq!(store.count(Op::Acquire), 1);
}

#[tokio::test(start_paused = true)]
async fn request_rejected_by_an_outer_auth_layer_sends_no_store_command() {
    async fn authenticate(request: Request<Body>, next: Next) -> Response {
        if request.headers().contains_key("authorization") {
            next.run(request).await
        } else {
            StatusCode::UNAUTHORIZED.into_response()
        }
    }
    let store = ScriptedStore::new();
    let locks = layer(&store);
    let routes = Router::new().route("/orders/{id}", post(ship));
    // The layer that is added last is the outermost; in a ServiceBuilder it is the first.
    let one_by_one = routes.clone().route_layer(locks.clone()).route_layer(from_fn(authenticate));
    let built = routes.route_layer(ServiceBuilder::new().layer(from_fn(authenticate)).layer(locks));
    for app in [one_by_one, built] {
        let before = store.commands();
        assert_eq!(send(&app, Method::POST, "/orders/42").await.0, StatusCode::UNAUTHORIZED);
        assert_eq!(store.commands(), before);
        let request = Request::post("/orders/42").header("authorization", "yes").body(Body::empty()).unwrap();
        assert_eq!(app.oneshot(request).await.unwrap().status(), StatusCode::OK);
        assert_eq!(store.commands(), before + 2);
    }
}

#[tokio::test(start_paused = true)]
async fn outer_cors_layer_adds_its_header_to_a_409() {
    async fn allow_origin(request: Request<Body>, next: Next) -> Response {
        let mut response = next.run(request).await;
        response.headers_mut().insert("access-control-allow-origin", "*".parse().unwrap());
        response
    }
    let store = ScriptedStore::new();
    let app = Router::new()
        .route("/orders/{id}", post(ship))
        .route_layer(layer(&store))
        .layer(from_fn(allow_origin));
    store.rival_takes(&key("order:42"));
    let response = app.oneshot(Request::post("/orders/42").body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert_eq!(response.headers()["access-control-allow-origin"], "*");
}

#[tokio::test(start_paused = true)]
async fn request_body_reaches_the_handler_unchanged() {
    let store = ScriptedStore::new();
    let echo = |body: Bytes| async move { body };
    let app = Router::new().route("/orders/{id}", post(echo)).route_layer(layer(&store));
    let sent: Vec<u8> = (0..1_000_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    let request = Request::post("/orders/42").header("x-kept", "1").body(Body::from(sent.clone())).unwrap();
    let response = app.oneshot(request).await.unwrap();
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), sent);
}

/// The tenant comes first in the path, and the handler parses numbers.
#[tokio::test(start_paused = true)]
async fn different_spellings_of_a_numeric_path_parameter_share_one_lock() {
    let store = ScriptedStore::new();
    let per_order = RouteKey::new("{tenant}:order:{id}").unwrap().typed::<u64>("id").unwrap();
    let per_order = per_order.typed::<String>("tenant").unwrap();
    let locks = LockLayer::new(locker(store.clone(), quick()), per_order);
    let show = |Path((_, id)): Path<(String, u64)>| async move { id.to_string() };
    let orders = Router::new().route("/orders/{id}", post(show).route_layer(locks));
    let app = Router::new().nest("/{tenant}", orders);
    let same_in_a_job = LockKey::from_parts(["acme", "order", "42"]).unwrap();
    for path in ["/acme/orders/42", "/acme/orders/042", "/acme/orders/+42", "/%61cme/orders/%2B042"] {
        assert_eq!(send(&app, Method::POST, path).await, (StatusCode::OK, "42".to_owned()), "{path}");
        let rival = store.rival_takes(&same_in_a_job);
        assert_eq!(send(&app, Method::POST, path).await.0, StatusCode::CONFLICT, "{path}");
        store.free_as(&same_in_a_job, &rival);
    }
    assert_eq!(send(&app, Method::POST, "/acme/orders/x").await.0, StatusCode::BAD_REQUEST);
    assert_eq!(send(&app, Method::POST, "/other/orders/42").await.0, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn route_that_lacks_the_path_parameter_for_the_lock_key_gets_500_and_is_logged() {
    let (store, logged) = (ScriptedStore::new(), Logged::start());
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let handler = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        async { "ran" }
    };
    let with_other_name =
        Router::new().route("/orders/{order}", post(handler.clone()).route_layer(layer(&store)));
    let plain = Router::new().route("/orders/{id}", post(handler.clone()));
    let outside_the_router = Router::new().fallback_service(layer(&store).layer(plain.clone()));
    let twice = Router::new()
        .nest_service("/{id}", Router::new().route("/orders/{id}", post(handler).route_layer(layer(&store))));
    let status = async |app: &Router, path| send(app, Method::POST, path).await.0;
    assert_eq!(status(&with_other_name, "/orders/42").await, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(logged.lines_with("has no parameter {id}").len(), 1);
    let health = Router::new().route("/health", get(|| async {})).route_layer(layer(&store));
    assert_eq!(send(&health, Method::GET, "/health").await.0, StatusCode::INTERNAL_SERVER_ERROR);
    let advice =
        r#"the route \"/health\" has no parameter {id}: correct the name, or add the lock only to routes"#;
    assert_eq!(logged.lines_with(advice).len(), 1, "{:?}", logged.lines_with("has no parameter"));
    assert_eq!(status(&twice, "/7/orders/42").await, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(status(&outside_the_router, "/orders/42").await, StatusCode::NOT_FOUND);
    assert_eq!(logged.lines_with("no route was matched before the lock").len(), 1);

    let request = Request::post("/orders/42").body(Body::empty()).unwrap();
    let response = layer(&store).layer(plain).oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(logged.lines_with("the lock layer is outside of an axum 0.8 router").len(), 1);
    assert_eq!((runs.load(Ordering::Relaxed), store.commands()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn handler_that_needs_a_lock_does_not_run_without_one() {
    let store = ScriptedStore::new();
    let optional = |lock: Option<HeldLock>| async move { lock.is_some().to_string() };
    let locks = layer(&store).on_store_error(OnStoreError::Proceed);
    let app = Router::new()
        .route("/bare/{id}", post(ship).put(optional))
        .route("/orders/{id}", post(ship).put(optional).route_layer(locks));
    assert_eq!(send(&app, Method::POST, "/bare/42").await.0, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(send(&app, Method::PUT, "/bare/42").await.1, "false");
    assert_eq!(send(&app, Method::PUT, "/orders/42").await.1, "true");
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    assert_eq!(send(&app, Method::PUT, "/orders/42").await.1, "false");
    assert_eq!(send(&app, Method::POST, "/orders/42").await.0, StatusCode::SERVICE_UNAVAILABLE);
}

/// The store fails after the tenant was locked.
#[tokio::test(start_paused = true)]
async fn handler_that_requires_the_inner_lock_gets_503_if_only_the_outer_lock_was_acquired() {
    let store = ScriptedStore::new();
    let orders = layer(&store).on_store_error(OnStoreError::Proceed);
    let tenants = LockLayer::new(locker(ScriptedStore::new(), quick()), |_: &Parts| key("tenant"));
    let optional = |lock: Option<HeldLock>| async move { lock.is_some().to_string() };
    let app = Router::new()
        .route("/orders/{id}", post(ship).put(optional))
        .route_layer(ServiceBuilder::new().layer(tenants).layer(orders));
    let answer = send(&app, Method::POST, "/orders/42").await;
    assert_eq!(answer, (StatusCode::OK, "42 under order:42".to_owned()));
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    assert_eq!(send(&app, Method::POST, "/orders/42").await.0, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(send(&app, Method::PUT, "/orders/42").await.1, "false");
}

/// The outer layer locks the tenant. The inner one locks neither this method nor, without a key, this order.
#[tokio::test(start_paused = true)]
async fn handler_does_not_get_the_outer_lock_if_the_inner_layer_does_not_lock_the_request() {
    let store = ScriptedStore::new();
    let tenants = LockLayer::new(locker(store.clone(), quick()), |_: &Parts| key("tenant"));
    let optional = |lock: Option<HeldLock>| async move { lock.is_some().to_string() };
    let without_key = LockLayer::new(locker(store.clone(), quick()), |_: &Parts| Keys::unlocked());
    for orders in [layer(&store).methods([Method::DELETE]), without_key] {
        let app = Router::new()
            .route("/orders/{id}", post(ship).put(optional))
            .route_layer(ServiceBuilder::new().layer(tenants.clone()).layer(orders));
        assert_eq!(send(&app, Method::POST, "/orders/42").await.0, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(send(&app, Method::PUT, "/orders/42").await.1, "false");
    }
}

#[tokio::test(start_paused = true)]
async fn handler_that_returns_a_lock_error_answers_409_if_held_and_400_for_an_invalid_key() {
    async fn refund(State(locker): State<Locker>, order: String) -> Result<&'static str, Rejection> {
        let guard = locker.acquire_unsupervised(&LockKey::from_parts(["order", &order])?).await?;
        guard.release().await?;
        Ok("refunded")
    }
    let store = ScriptedStore::new();
    let app = Router::new().route("/refunds", post(refund)).with_state(locker(store.clone(), quick()));
    let refund = async |order: &'static str| {
        let request = Request::post("/refunds").body(Body::from(order)).unwrap();
        app.clone().oneshot(request).await.unwrap()
    };
    assert_eq!(refund("42").await.status(), StatusCode::OK);
    assert_eq!(refund("").await.status(), StatusCode::BAD_REQUEST);
    store.rival_takes(&key("order:42"));
    let response = refund("42").await;
    assert_eq!(response.status(), StatusCode::CONFLICT);
    assert_eq!(response.headers()["content-type"], "application/problem+json");
    assert!(matches!(response.extensions().get(), Some(Rejection::Contended { .. })));
}

#[tokio::test(start_paused = true)]
async fn one_time_with_two_offsets_gets_two_keys_as_zoned_and_one_as_timestamp() {
    let times = ["2027-01-05T12:00:00Z[UTC]", "2027-01-05T13:00:00.000+01:00[+01:00]"];
    let [first, second] = times.map(|time| time.parse::<ZonedDateTime>().unwrap());
    assert_eq!(first, second);

    let slot = || RouteKey::new("slot:{at}").unwrap();
    let cases = [(slot().typed::<ZonedDateTime>("at"), false), (slot().typed::<Timestamp>("at"), true)];
    for (per_slot, is_one_key) in cases {
        let locks = LockLayer::new(locker(ScriptedStore::new(), quick()), per_slot.unwrap());
        let show_key = async |held: HeldLock| held.key().to_string();
        let app = Router::new().route("/{at}", post(show_key).route_layer(locks));
        let first = send(&app, Method::POST, &format!("/{}", times[0])).await;
        let second = send(&app, Method::POST, &format!("/{}", times[1])).await;
        assert_eq!([first.0, second.0], [StatusCode::OK; 2]);
        assert_eq!(first.1 == second.1, is_one_key, "{first:?}, {second:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn path_key_inside_nest_gets_500_with_a_log_line_that_names_route_key() {
    let (store, logged) = (ScriptedStore::new(), Logged::start());
    let nested = |locks: LockLayer| {
        Router::new().nest("/api", Router::new().route("/orders/{id}", post(ship).route_layer(locks)))
    };
    let app = nested(layer(&store));
    assert_eq!(send(&app, Method::POST, "/api/orders/42").await.1, "42 under order:42");

    let path = PathKey::new("/api/orders/{id}", "order:{id}").unwrap().typed::<u64>("id").unwrap();
    let app = nested(LockLayer::new(locker(store, quick()), path));
    assert_eq!(send(&app, Method::POST, "/api/orders/42").await.0, StatusCode::INTERNAL_SERVER_ERROR);
    let lines = logged.lines_with("lock key cannot be derived");
    assert!(matches!(&lines[..], [line] if line.contains("RouteKey")), "{}", logged.text());
}
