//! The counter of handlers that are dropped with their request.

use axum::body::Body;
use axum::{Router, routing::any};
use http::Request;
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
    LockLayer::new(locker(ScriptedStore::new(), quick()), key("k")).on_disconnect(Stop)
}

fn slow() -> Router {
    Router::new().route("/", any(async || sleep(secs(20)).await))
}

/// Sends a request whose client leaves after 10 s, and returns the count.
async fn counted(app: Router) -> f64 {
    let recorded = Recorded::start();
    let request = Request::post("/").body(Body::empty()).unwrap();
    let _any_outcome = tokio::spawn(timeout(secs(10), app.oneshot(request))).await;
    sleep(secs(20)).await;
    recorded.sum(HANDLERS_CANCELLED, &[])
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
        assert_eq!(counted(app).await, 0.0, "row {row}");
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_with_several_locks_is_counted_once() {
    let (same, to_end) = (locks(), || locks().on_disconnect(RunToEnd));
    let two_keys = LockLayer::from_fn(locker(ScriptedStore::new(), quick()), async || [key("a"), key("b")]);
    // This handler makes a separate request, whose handler runs on.
    let other = slow().layer(to_end());
    let calls_other = any(async move || other.oneshot(Request::new(Body::empty())).await);
    let rows = [
        (slow().layer(two_keys.on_disconnect(Stop)), 1.0),
        (slow().layer(same.clone()).layer(same), 1.0),
        (slow().layer(locks()).layer(locks()).layer(locks()), 1.0),
        (slow().layer(to_end()).layer(locks()).layer(locks()), 0.0),
        (slow().layer(locks()).layer(to_end()), 0.0),
        (Router::new().route("/", calls_other).layer(locks()), 1.0),
    ];
    for (row, (app, expected)) in rows.into_iter().enumerate() {
        assert_eq!(counted(app).await, expected, "row {row}");
    }
}
