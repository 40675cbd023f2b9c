//! Rejections in the format of the application, and how clients learn whether the handler ran.

use std::future::ready;

use axum::middleware::map_response;
use axum::response::{AppendHeaders, IntoResponse};
use axum::{Json, Router, routing};
use http::StatusCode;
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::service::{post, send};
use tower_redis_lock::{
    AcquireError, HeldLock, LockError, LockKey, LockLayer, LostReason, Rejection, StoreError, StoreErrorKind,
};

fn failing_at(op: Op) -> LockLayer {
    let store = ScriptedStore::new();
    store.always(op, Act::Fail(StoreErrorKind::Connect));
    LockLayer::new(locker(store, quick()), key("k"))
}

fn app(locks: LockLayer) -> Router {
    let fenced = async |lock: HeldLock| Ok::<_, Rejection>(Json(lock.fencing_token().await?));
    Router::new().route("/", routing::post(fenced).route_layer(locks))
}

#[tokio::test(start_paused = true)]
async fn store_error_response_has_retry_after_only_if_the_handler_did_not_run() {
    for (op, may_retry, grpc_status) in [(Op::Acquire, true, "14"), (Op::Fence, false, "13")] {
        let answer = send(&app(failing_at(op)), post("/")).await;
        assert_eq!((answer.status.as_u16(), answer.headers.contains_key("retry-after")), (503, may_retry));
        assert_eq!(answer.rejection.unwrap().to_grpc_response().headers()["grpc-status"], grpc_status);
    }
}

#[tokio::test(start_paused = true)]
async fn reject_with_customises_rejections_from_the_layer_the_handler_and_the_extractor() {
    for (locks, slug, may_retry) in [
        (failing_at(Op::Acquire), "store-unavailable", true),
        (failing_at(Op::Fence), "store-unavailable", false),
        (failing_at(Op::Acquire).methods([]), "misconfigured", false),
    ] {
        let locks = locks.reject_with(|rejection, head| {
            (StatusCode::LOCKED, Json(format!("{} {}", head.uri, rejection.slug())))
        });
        let answer = send(&app(locks), post("/?id=81")).await;
        assert_eq!((answer.status.as_u16(), &answer.text), (423, &format!(r#""/?id=81 {slug}""#)));
        assert_eq!(answer.headers["content-type"], "application/json");
        assert_eq!(answer.headers["content-length"], answer.text.len().to_string());
        assert_eq!(answer.headers["cache-control"], "no-store");
        assert_eq!(answer.headers.contains_key("retry-after"), may_retry);
        assert!(answer.rejection.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn reject_with_puts_its_cookies_after_those_of_an_inner_layer_and_replaces_other_headers() {
    let cases: [(_, &[_], &[_], &[_]); 6] = [
        ("set-cookie", &["id=1", "csrf=2"], &["flash=3"], &["id=1", "csrf=2", "flash=3"]),
        ("set-cookie", &["id=1", "csrf=2"], &["id=3", "id=4"], &["id=1", "csrf=2", "id=3", "id=4"]),
        ("set-cookie", &["id=1", "csrf=2"], &[], &["id=1", "csrf=2"]),
        ("set-cookie", &[], &["id=3", "flash=4"], &["id=3", "flash=4"]),
        ("vary", &["origin", "accept"], &["cookie"], &["cookie"]),
        ("vary", &["origin", "accept"], &[], &["origin", "accept"]),
    ];
    for (name, inner, own, expected) in cases {
        let headers = move |values: &'static [&'static str]| {
            AppendHeaders(Vec::from_iter(values.iter().map(|value| (name, *value))))
        };
        let inner =
            map_response(move |response: axum::response::Response| async move { (headers(inner), response) });
        let locks = failing_at(Op::Fence).reject_with(move |_, _| (StatusCode::LOCKED, headers(own)));
        let route = routing::post(async || Rejection::ShuttingDown).route_layer((locks, inner));
        let answer = send(&Router::new().route("/", route), post("/")).await;
        assert_eq!(answer.status, StatusCode::LOCKED);
        assert_eq!(Vec::from_iter(answer.headers.get_all(name)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn outer_layer_does_not_replace_the_custom_rejection_of_an_inner_layer() {
    let inner =
        failing_at(Op::Acquire).reject_with(|rejection, _| (rejection.status(), [("retry-after", "9")]));
    let outer = failing_at(Op::Fence).reject_with(|_, _| StatusCode::LOCKED);
    let answer = send(&app(inner).route_layer(outer), post("/")).await;
    assert_eq!(answer.status, 503);
    assert_eq!(Vec::from_iter(answer.headers.get_all("retry-after")), ["9"]);
}

#[tokio::test(start_paused = true)]
async fn custom_rejection_with_status_200_warns_once_unless_the_request_is_grpc() {
    let (app, logged) = (app(failing_at(Op::Acquire).reject_with(|_, _| "busy")), Logged::start());
    for (content_type, warnings) in [("application/grpc", 0), ("text/plain", 1), ("text/plain", 1)] {
        let mut request = post("/");
        request.headers_mut().insert("content-type", content_type.parse().unwrap());
        assert_eq!(send(&app, request).await.text, "busy");
        assert_eq!(logged.lines_with("refused request answered with 200").len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn each_lock_error_responds_as_its_rejection_from_a_handler_and_from_a_key_function() {
    async fn check<E: IntoResponse + Into<Rejection> + Clone + Send + Sync + 'static>(error: E, status: u16) {
        let of_handler = error.clone().into_response();
        assert_eq!(of_handler.status(), status);
        assert_eq!(of_handler.headers(), error.clone().into().into_response().headers());

        let failing = move || ready(Err::<LockKey, _>(error.clone()));
        let locks = LockLayer::from_fn(locker(ScriptedStore::new(), quick()), failing)
            .reject_with(|rejection, _| (rejection.status(), "custom"));
        let answer = send(&Router::new().route("/", routing::post(()).route_layer(locks)), post("/")).await;
        assert_eq!((answer.status.as_u16(), answer.text.as_str()), (status, "custom"));
    }
    let store = StoreError::new(StoreErrorKind::Timeout, "no answer");
    check(AcquireError::QueueFull, 409).await;
    check(LockError::from(AcquireError::Store(store.clone())), 503).await;
    check(LostReason::Deleted, 500).await;
    check(store, 503).await;
}
