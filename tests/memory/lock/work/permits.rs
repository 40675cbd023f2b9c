//! What becomes of a semaphore's permit after a reported timeout or a dropped stream.

use std::convert::Infallible;
use std::future::pending;
use std::num::NonZeroU8;

use axum::Router;
use axum::body::Body;
use axum::routing::{MethodRouter, post};
use futures_util::stream::once;
use http::{Request, StatusCode};
use test_support::doubles::key;
use test_support::eventually::secs;
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redis_lock::{HeldLocks, LockKey, LockLayer, LockSettings, Locker};

use super::cut::setup;

/// The keys `a` and `b` are semaphores, and the others are ordinary.
fn keys(names: &str) -> Vec<LockKey> {
    let of = |name| if "ab".contains(name) { key(name).at_most(NonZeroU8::MIN) } else { key(name) };
    names.split(' ').map(of).collect()
}

/// Sends a request through `layers`, the outermost first, and drops the response.
async fn call(locker: &Locker, layers: &[&'static str], handler: MethodRouter) {
    let route = layers.iter().rev().fold(handler, |route, &names| {
        route.layer(LockLayer::from_fn(locker.clone(), move || async move { keys(names) }))
    });
    let request = Request::post("/").body(Body::empty()).unwrap();
    drop(Router::new().route("/", route).oneshot(request).await.unwrap());
    sleep(secs(1)).await;
}

fn sorted(keys: Vec<LockKey>) -> String {
    let mut names: Vec<_> = keys.iter().map(ToString::to_string).collect();
    names.sort();
    names.join(" ")
}

#[tokio::test(start_paused = true)]
async fn permit_stays_busy_after_a_cut_only_if_one_layer_lists_it_with_an_ordinary_key() {
    for (layers, busy) in [
        (&["k a"][..], "a k"),
        (&["a b k"], "a b k"),
        (&["a"], ""),
        (&["a b"], ""),
        (&["k", "a"], "k"),
        (&["a", "k"], "k"),
        (&["b", "k a"], "a k"),
        // The inner layer shares a lock that the outer one has acquired.
        (&["k", "k a"], "a k"),
        (&["a", "k a"], "a k"),
        (&["k a", "a"], "a k"),
    ] {
        let stream = async |locks: HeldLocks| {
            Body::from_stream(once(async move { locks.run(pending::<&str>()).await }))
        };
        for (way, handler) in [("504", post(async || StatusCode::GATEWAY_TIMEOUT)), ("stream", post(stream))]
        {
            let (store, locker) = setup(LockSettings::builder());
            call(&locker, layers, handler).await;
            assert_eq!(sorted(store.held_keys()), busy, "{layers:?} after {way}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn permit_of_a_call_that_a_dropped_stream_awaits_stays_busy_only_with_an_ordinary_key() {
    for (names, busy) in [("k a", "a k"), ("a b", "")] {
        let (store, locker) = setup(LockSettings::builder());
        let own = locker.clone();
        let stream = async move || {
            Body::from_stream(once(async move { own.with_locks(&keys(names), |_| pending::<&str>()).await }))
        };
        call(&locker, &["outer"], post(stream)).await;
        assert_eq!(sorted(store.held_keys()), format!("{busy} outer").trim(), "{names}");
    }
}

#[tokio::test(start_paused = true)]
async fn permit_beside_an_ordinary_key_is_freed_with_that_key_after_a_success_or_an_error() {
    for status in [StatusCode::OK, StatusCode::INTERNAL_SERVER_ERROR] {
        let (store, locker) = setup(LockSettings::builder());
        call(&locker, &["k a"], post(async move || Ok::<_, Infallible>(status))).await;
        assert_eq!(store.held_keys(), [], "{status}");
    }
}
