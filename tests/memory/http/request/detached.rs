//! The logs and metrics of handlers that end after their clients have left.

use http::{Request, Response};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{locker, quick};
use test_support::eventually::secs;
use test_support::service::{TestBody, by_path, post};
use tokio::time::{sleep, timeout};
use tower::{Layer, ServiceExt, service_fn};
use tower_http::trace::TraceLayer;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{LockLayer, OnDisconnect, OnStoreError};

const DETACHED: &str = "tower_lock_handlers_detached_total";
const WARNING: &str = "handler failed after its client had disconnected";

fn layer(store: ScriptedStore) -> LockLayer {
    LockLayer::new(locker(store, quick().max_hold(secs(10))), by_path)
        .on_disconnect(OnDisconnect::RunToEnd)
        .on_store_error(OnStoreError::Proceed)
}

/// The path tells the handler how to end after 2 s. The client leaves after `patience` seconds.
async fn request(layer: &LockLayer, path: &str, patience: u64) {
    let handler = service_fn(async |request: Request<TestBody>| {
        sleep(secs(2)).await;
        let response = match request.uri().path()[1..].split_once('/').unwrap() {
            ("http", status) => Response::builder().status(status),
            ("grpc", code) => Response::builder().header("grpc-status", code),
            ("error", _) => return Err("broken"),
            ("hang", _) => std::future::pending().await,
            _ => panic!("intended"),
        };
        Ok(response.body(TestBody::default()).unwrap())
    });
    let trace =
        TraceLayer::new_for_http().make_span_with(|_: &Request<_>| tracing::info_span!("request", id = 7));
    drop(timeout(secs(patience), (trace, layer).layer(handler).oneshot(post(path))).await);
}

#[tokio::test(start_paused = true)]
async fn handler_outcomes_after_a_disconnect_are_counted_and_failures_logged_in_the_request_span() {
    for (path, outcome) in [
        ("/http/200", "succeeded"),
        ("/http/303", "succeeded"),
        ("/grpc/0", "succeeded"),
        ("/http/404", "rejected"),
        ("/grpc/5", "rejected"),
        ("/http/500", "failed"),
        ("/grpc/13", "failed"),
        ("/error/", "failed"),
        ("/panic/", "panicked"),
        ("/hang/", "stopped"),
    ] {
        let (recorded, log) = (Recorded::start(), Logged::start());
        request(&layer(ScriptedStore::new()), path, 1).await;
        sleep(secs(20)).await;
        let counts = (recorded.sum(DETACHED, &[]), recorded.sum(DETACHED, &[("outcome", outcome)]));
        assert_eq!(counts, (1.0, 1.0), "{path}");
        let warnings = log.lines_with(WARNING);
        assert_eq!(warnings.len(), usize::from(outcome == "failed"), "{path}");
        assert!(warnings.iter().all(|line| line.contains("WARN request{id=7}")), "{warnings:?}");
        recorded.check_settled(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn handler_failure_is_not_counted_or_logged_if_the_client_is_still_connected() {
    let (recorded, log) = (Recorded::start(), Logged::start());
    request(&layer(ScriptedStore::new()), "/http/500", 9).await;
    assert_eq!((recorded.sum(DETACHED, &[]), log.lines_with(WARNING).len()), (0.0, 0));
}

#[tokio::test(start_paused = true)]
async fn twenty_fail_open_handlers_failing_after_a_disconnect_are_counted_but_only_five_logged() {
    let (store, recorded, log) = (ScriptedStore::new(), Recorded::start(), Logged::start());
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let layer = layer(store);
    futures_util::future::join_all((0..20).map(|_| request(&layer, "/http/500", 1))).await;
    sleep(secs(5)).await;
    assert_eq!((recorded.sum(DETACHED, &[("outcome", "failed")]), log.lines_with(WARNING).len()), (20.0, 5));
}
