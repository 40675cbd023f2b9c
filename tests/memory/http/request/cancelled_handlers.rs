//! The counter and the warning for handlers that are dropped with their request.

use axum::body::Body;
use axum::{Router, routing::any};
use http::{Method, Request};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::secs;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::LockLayer;
use tower_redis_lock::OnDisconnect::{RunToEnd, Stop};
use tower_redis_lock::telemetry::names::HANDLERS_CANCELLED;

fn locks() -> LockLayer {
    LockLayer::new(locker(ScriptedStore::new(), quick()), key("k"))
}

fn slow() -> Router {
    Router::new().route("/", any(async || sleep(secs(20)).await))
}

/// Sends a request whose client leaves after 10 s. Returns the count and the number of warnings.
async fn reported(app: Router, method: Method) -> (f64, usize) {
    let (recorded, logged) = (Recorded::start(), Logged::start());
    let request = Request::builder().method(method).body(Body::empty()).unwrap();
    let _any_outcome = tokio::spawn(timeout(secs(10), app.oneshot(request))).await;
    sleep(secs(20)).await;
    let warnings = logged.lines_with("handler cancelled");
    for word in ["WARN", "OnDisconnect::RunToEnd", "OnDisconnect::Stop", "lock="] {
        assert!(warnings.iter().all(|line| line.contains(word)), "{warnings:?}");
    }
    (recorded.sum(HANDLERS_CANCELLED, &[]), warnings.len())
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_warns_only_for_write_methods_without_explicit_on_disconnect() {
    for (locks, method, expected) in [
        (locks(), Method::POST, (1.0, 1)),
        (locks(), Method::DELETE, (1.0, 1)),
        (locks(), Method::GET, (1.0, 0)),
        (locks(), Method::HEAD, (1.0, 0)),
        (locks(), Method::OPTIONS, (0.0, 0)),
        (locks().on_disconnect(Stop), Method::PUT, (1.0, 0)),
        (locks().on_disconnect(RunToEnd), Method::PATCH, (0.0, 0)),
    ] {
        assert_eq!(reported(slow().layer(locks), method.clone()).await, expected, "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_warning_is_logged_once_per_lock_name() {
    let locks = locks();
    for (name, warnings) in [("a", 1), ("a", 0), ("b", 1), ("a", 0)] {
        assert_eq!(reported(slow().layer(locks.clone().name(name)), Method::POST).await, (1.0, warnings));
    }
}

#[tokio::test(start_paused = true)]
async fn handler_that_returns_panics_loses_its_lock_or_never_starts_is_not_counted_as_cancelled() {
    async fn panics() {
        sleep(secs(1)).await;
        panic!("in the handler");
    }
    let store = ScriptedStore::new();
    store.rival_takes(&key("k"));
    let short = || locks().settings(quick().max_hold(secs(4)).build().unwrap());
    let apps = [
        slow().layer(LockLayer::new(locker(store, quick()), key("k")).max_wait(secs(20))),
        Router::new().route("/", any(async || sleep(secs(1)).await)).layer(locks()),
        Router::new().route("/", any(panics)).layer(locks()),
        slow().layer(short()),
        slow().layer(locks()).layer(short()),
    ];
    for (row, app) in apps.into_iter().enumerate() {
        assert_eq!(reported(app, Method::POST).await, (0.0, 0), "row {row}");
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_with_several_locks_is_counted_once() {
    let (same, to_end) = (locks(), || locks().on_disconnect(RunToEnd));
    let two_keys = LockLayer::from_fn(locker(ScriptedStore::new(), quick()), async || [key("a"), key("b")]);
    // This handler is dropped, although the separate request that it has made continues.
    let other = slow().layer(to_end());
    let calls_other = any(async move || other.oneshot(Request::new(Body::empty())).await);
    let rows = [
        (slow().layer(two_keys), (1.0, 1)),
        (slow().layer(same.clone()).layer(same), (1.0, 1)),
        (slow().layer(locks()).layer(locks()).layer(locks()), (1.0, 1)),
        (slow().layer(to_end()).layer(locks()).layer(locks()), (0.0, 0)),
        (slow().layer(locks()).layer(to_end()), (0.0, 0)),
        (Router::new().route("/", calls_other).layer(locks()), (1.0, 1)),
    ];
    for (row, (app, expected)) in rows.into_iter().enumerate() {
        assert_eq!(reported(app, Method::POST).await, expected, "row {row}");
    }
}
