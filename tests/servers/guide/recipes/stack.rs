//! "Layer order" in `guide/layers.md`.

use std::time::Duration;

use axum::middleware::{Next, from_fn};
use axum::{Router, extract::Request, http::StatusCode, response::Response};
use axum::{body::Body, error_handling::HandleErrorLayer, response::IntoResponse, routing::post};
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs, within};
use test_support::raw_http::RawRequest;
use tower::ServiceExt;
use tower::{ServiceBuilder, limit::GlobalConcurrencyLimitLayer};
use tower_http::{timeout::TimeoutLayer, trace::TraceLayer};
use tower_redis_lock::{LockLayer, Locker, MemoryStore, RouteKey};

use super::{End, Server, Service, Work, at};

test_support::recipe!("guide/layers.md", "fn protect");

/// The concurrency limit in `protect`.
const LIMIT: usize = 10;

async fn authenticate(request: Request, next: Next) -> Response {
    if request.uri().query() == Some("anonymous") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    next.run(request).await
}

fn routes() -> Router {
    let ship = async || {
        Work::run().await.unwrap();
        tracing::info!("order shipped");
    };
    Router::new().route("/orders/{id}", post(ship))
}

fn locks(locker: &Locker) -> LockLayer {
    LockLayer::new(locker.clone(), RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap())
}

async fn until_held(locker: &Locker, locks: usize) {
    eventually("the number of held locks", secs(20), async || locker.inspect().held().len() == locks).await;
}

/// Lets 40 clients leave: `LIMIT` during their work, and the others while they wait for the limit.
/// Returns how many handlers ran.
async fn handlers_of_40_clients_that_leave(stack: fn(Router, LockLayer) -> Router) -> usize {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let server = Server::start(stack(routes(), locks(&locker))).await;
    for order in 0..LIMIT {
        server.disconnect_during(&format!("/orders/{order}")).await;
    }
    let mut waiting = Vec::new();
    for order in LIMIT..40 {
        let request = RawRequest::send(server.address, "POST", &format!("/orders/{order}")).await;
        until_held(&locker, order + 1).await;
        waiting.push((request, server.latest.lock().clone()));
    }
    for (request, dropped) in waiting {
        request.hang_up();
        within("the server to drop the request", secs(20), dropped.cancelled()).await;
    }
    assert_eq!(Work::started(), LIMIT, "handlers without a client count towards the limit");
    for _ in 0..40 {
        Work::end(End::Success);
    }
    until_held(&locker, 0).await;
    Work::started()
}

#[tokio::test]
async fn disconnect_lets_running_handlers_finish_in_their_spans_and_cancels_queued_requests() {
    let log = Logged::start_at(tracing::Level::DEBUG);
    assert_eq!(handlers_of_40_clients_that_leave(protect).await, LIMIT);
    let shipped = log.lines_with("order shipped");
    assert_eq!(shipped.len(), LIMIT);
    assert!(shipped.iter().all(|line| line.contains("uri=/orders/")), "{shipped:?}");
}

#[tokio::test]
async fn queued_handlers_start_despite_a_disconnect_if_the_concurrency_limit_is_a_separate_layer() {
    let separate = |routes: Router, locks: LockLayer| {
        let limited = routes.route_layer(GlobalConcurrencyLimitLayer::new(LIMIT));
        limited.route_layer(locks)
    };
    assert_eq!(handlers_of_40_clients_that_leave(separate).await, 40);
}

#[tokio::test]
async fn load_shed_answers_429_while_a_disconnected_clients_handler_fills_the_concurrency_limit() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let stack = ServiceBuilder::new()
        .layer(locks(&locker))
        .layer(HandleErrorLayer::new(async |_| StatusCode::TOO_MANY_REQUESTS))
        .load_shed()
        .layer(GlobalConcurrencyLimitLayer::new(1));
    let server = Server::start(routes().route_layer(stack)).await;
    server.disconnect_during("/orders/1").await;
    assert_eq!(server.http.post("/orders/2").await.status, 429);
}

#[tokio::test(start_paused = true)]
async fn slow_request_gets_504_and_finishes_under_its_lock_while_others_get_409_or_401() {
    let (locker, log) = (Service::starting_at(at(0, 0)).instance(), Logged::start());
    let app = protect(routes(), locks(&locker));
    for (path, status) in [("/orders/1", 504), ("/orders/1", 409), ("/orders/1?anonymous", 401)] {
        let request = Request::post(path).body(Body::empty()).unwrap();
        assert_eq!(app.clone().oneshot(request).await.unwrap().status(), status);
    }
    Work::end(End::Success);
    until_held(&locker, 0).await;
    assert_eq!((Work::started(), log.lines_with("order shipped").len()), (1, 1));
}
