//! The responses that the layer makes itself.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, locker_builder, owner, quick};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{Answer, TestBody, by_path, done, post, send};
use tower::Layer;
use tower::{ServiceExt, service_fn};
use tower_redis_lock::store::{OwnerToken, StoreErrorKind};
use tower_redis_lock::{
    AcquireError, LockKey, LockLayer, LockService, LockSettingsBuilder, OwnerLabel, Rejection, StoreError,
};

const PATH: &str = "/secret-orders/42";

/// Sends a request through a layer, after `prepare` has changed the store.
async fn answer_of(
    prepare: impl FnOnce(&ScriptedStore),
    settings: LockSettingsBuilder,
    request: Request<TestBody>,
) -> Answer {
    let store = ScriptedStore::new();
    prepare(&store);
    let layer = LockLayer::new(locker(store, settings), by_path);
    send(&layer.layer(service_fn(|_: Request<TestBody>| async { done() })), request).await
}

fn held(store: &ScriptedStore) {
    store.rival_takes(&key(PATH));
}

fn down(store: &ScriptedStore) {
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
}

fn grpc(content_type: &'static str) -> Request<TestBody> {
    let mut request = post(PATH);
    request.headers_mut().insert(CONTENT_TYPE, content_type.parse().unwrap());
    request
}

#[tokio::test(start_paused = true)]
async fn refusals_are_uncacheable_problem_documents_without_secrets() {
    for (prepare, status, slug) in
        [(held as fn(&ScriptedStore), 409, "contended"), (down, 503, "store-unavailable")]
    {
        let answer = answer_of(prepare, quick(), post(PATH)).await;
        assert_eq!(answer.status.as_u16(), status);
        assert_eq!(answer.headers[CONTENT_TYPE], "application/problem+json");
        assert_eq!(answer.headers[CACHE_CONTROL], "no-store");
        assert!(answer.headers.contains_key(RETRY_AFTER));
        let problem: serde_json::Value = serde_json::from_str(&answer.text).unwrap();
        assert_eq!(problem["type"], format!("urn:tower-redis-lock:{slug}"));
        assert_eq!(problem["status"], status);
        let all = format!("{} {:?}", answer.text, answer.headers);
        assert!(!all.contains("secret") && !all.contains("script"), "{all}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_the_remaining_lock_time_clamped_between_1_s_and_the_ttl() {
    // The lock is held for 60 s.
    for (ttl_secs, passed, expected) in [
        (120, ms(0), "60"),
        (120, ms(1), "60"),
        (120, ms(1000), "59"),
        (3, ms(0), "3"),
        (3, ms(58_500), "2"),
        (3, ms(59_999), "1"),
    ] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), quick().ttl(secs(ttl_secs)));
        locker.with_lock(&key("earlier"), |_| tokio::time::sleep(secs(100))).await.unwrap();
        held(&store);
        tokio::time::sleep(passed).await;
        let layer = LockLayer::new(locker, by_path);
        let service = layer.layer(service_fn(|_: Request<TestBody>| async { done() }));
        let answer = send(&service, post(PATH)).await;
        assert_eq!(answer.headers[RETRY_AFTER], expected, "ttl {ttl_secs} s, after {passed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_1_s_in_a_process_that_has_held_no_lock() {
    let answer = answer_of(held, quick().ttl(secs(30)), post(PATH)).await;
    assert_eq!(answer.headers[RETRY_AFTER], "1");
}

#[tokio::test(start_paused = true)]
async fn refused_response_carries_the_rejection_in_its_extensions() {
    let answer = answer_of(held, quick(), post(PATH)).await;
    assert!(
        matches!(answer.rejection, Some(Rejection::Contended { retry_after, .. }) if retry_after == secs(1))
    );
    let answer = answer_of(down, quick(), post(PATH)).await;
    assert!(matches!(
        answer.rejection,
        Some(Rejection::StoreUnavailable { kind: StoreErrorKind::Connect, .. })
    ));
    let answer = answer_of(|_| (), quick(), post(PATH)).await;
    assert!(answer.rejection.is_none());
}

#[tokio::test(start_paused = true)]
async fn reject_with_replaces_the_response_and_keeps_the_rejection_in_the_extensions() {
    let store = ScriptedStore::new();
    held(&store);
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path).reject_with(|rejection, _| {
        let mut response =
            Response::new(http_body_util::Full::new(Bytes::from(format!("busy: {}", rejection.slug()))));
        *response.status_mut() = StatusCode::LOCKED;
        response.headers_mut().insert("x-mine", "1".parse().unwrap());
        response
    });
    let service = layer.layer(service_fn(|_: Request<TestBody>| async { done() }));
    for request in [post(PATH), grpc("application/grpc")] {
        let answer = send(&service, request).await;
        assert_eq!((answer.status, &*answer.text), (StatusCode::LOCKED, "busy: contended"));
        assert!(answer.headers.contains_key("x-mine"));
        assert!(matches!(answer.rejection, Some(Rejection::Contended { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn refused_grpc_request_gets_a_grpc_status() {
    for content_type in [
        "application/grpc",
        "application/grpc+json",
        "application/grpc-web+proto",
        "application/grpc-web-text",
        "application/grpc+thrift",
    ] {
        for (prepare, code) in [(held as fn(&ScriptedStore), "10"), (down, "14")] {
            let answer = answer_of(prepare, quick(), grpc(content_type)).await;
            assert_eq!(answer.status, StatusCode::OK);
            assert_eq!(answer.headers["grpc-status"], code);
            assert_eq!(answer.headers[CONTENT_TYPE], content_type);
            assert!(answer.headers.contains_key("grpc-message"));
            assert_eq!(answer.text, "");
            assert!(answer.rejection.is_some());
        }
    }
    let json = answer_of(held, quick(), grpc("application/json")).await;
    assert_eq!(json.status, StatusCode::CONFLICT);
}

#[tokio::test(start_paused = true)]
async fn custom_grpc_rejection_uses_the_content_type_of_the_request() {
    let status = async |_, _| {
        Err::<tower_redis_lock::LockKey, _>(Rejection::TooManyKeys.to_grpc_response().map(TestBody::new))
    };
    let layer = LockLayer::from_body_fn(locker(ScriptedStore::new(), quick()), status);
    let answer = send(&layer.layer(service_fn(|_| async { done() })), grpc("application/grpc-web")).await;
    assert_eq!(answer.headers[CONTENT_TYPE], "application/grpc-web");
}

#[test]
fn error_body_flags_possible_partial_work_only_after_an_interruption_or_lock_loss() {
    let error = StoreError::new(StoreErrorKind::Connect, "refused");
    let lost = Rejection::LockLost(tower_redis_lock::LostReason::Expired);
    let [before, after, lost] =
        [AcquireError::Store(error.clone()).into(), error.into(), lost].map(|rejection| {
            serde_json::from_slice::<serde_json::Value>(rejection.to_response().body()).unwrap()
        });
    assert_eq!((&before["type"], &before["title"]), (&after["type"], &after["title"]));
    assert_eq!([before, after, lost].map(|problem| problem["work_may_be_done"] == true), [false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn full_queue_failed_store_and_shutdown_are_logged_without_the_key() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(1)).max_waiters(1));
    let service = LockLayer::new(locker.clone(), by_path).layer(service_fn(|_| async { done() }));
    let logged = test_support::doubles::logged::Logged::start();
    held(&store);
    futures_util::future::join_all((0..3).map(|_| send(&service, post(PATH)))).await;
    down(&store);
    send(&service, post("/secret")).await;
    let _ = locker.drain(secs(1)).await;
    send(&service, post(PATH)).await;
    for event in ["lock queue full", "refused: lock store cannot be used", "refused: locker is shutting down"]
    {
        assert_eq!(logged.lines_with(event).len(), 1, "{event}: {}", logged.text());
    }
    assert!(!logged.text().contains("secret"), "{}", logged.text());
}

/// A cache would store 200 without a body, and send it to other clients.
#[tokio::test(start_paused = true)]
async fn refused_get_request_is_not_answered_with_200_because_of_a_grpc_header() {
    let mut get = grpc("application/grpc");
    *get.method_mut() = Method::GET;
    let answer = answer_of(held, quick(), get).await;
    assert_eq!(
        (answer.status, &answer.headers[CACHE_CONTROL]),
        (StatusCode::CONFLICT, &"no-store".parse().unwrap())
    );
}

/// Asserts that a response contains neither an owner label, all of which contain `secret`, nor a token.
#[track_caller]
fn check_names_no_owner(answer: &Answer, store: &ScriptedStore, rival: Option<&OwnerToken>) {
    let ours = store.calls(Op::Acquire).into_iter().map(|call| call.token);
    // Status, headers, body and rejection.
    let whole = format!("{answer:?}");
    assert!(!whole.contains("secret"), "{whole}");
    for token in ours.chain(rival.cloned()) {
        assert_eq!(token.label().map(|label| label.contains("secret")), Some(true));
        assert!(!whole.contains(&token.as_str()[..8]), "{token:?} in {whole}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_response_reveals_the_holder() {
    let store = ScriptedStore::new();
    let locker = locker_builder(store.clone(), quick()).owner(owner("secret-us")).build().unwrap();
    let layer = LockLayer::new(locker, by_path)
        .request_label(|head| OwnerLabel::from_untrusted(head.headers.get("x-request-id")?));
    let short_queue = quick().max_wait(secs(60)).max_waiters(1).build().unwrap();
    let gate = Gate::new();
    let handler = service_fn({
        let gate = gate.clone();
        move |_: Request<TestBody>| {
            let gate = gate.clone();
            async move {
                gate.pass().await;
                done()
            }
        }
    });
    let (service, queueing) = (layer.layer(handler.clone()), layer.settings(short_queue).layer(handler));
    let start = |service: &LockService<_>, request: Request<TestBody>| {
        let service = service.clone();
        Running::start(async move { send(&service, request).await })
    };
    for request in [post(PATH), grpc("application/grpc")] {
        let mut request = request;
        request.headers_mut().insert("x-request-id", "secret req-81".parse().unwrap());
        let is_grpc = request.headers().contains_key(CONTENT_TYPE);
        let check = |answer: Answer, status: u16, grpc_status: &str, rival: Option<&OwnerToken>| {
            if is_grpc {
                assert_eq!(answer.headers["grpc-status"], grpc_status);
            } else {
                assert_eq!(answer.status.as_u16(), status);
            }
            check_names_no_owner(&answer, &store, rival);
        };

        let rival = OwnerToken::labelled(&owner("secret-them/secret-req-7"));
        store.rival_takes_as(&key(PATH), rival.clone());
        check(send(&service, request.clone()).await, 409, "10", Some(&rival));
        store.free_as(&key(PATH), &rival);

        let first = start(&service, request.clone());
        gate.until_started(1).await;
        let holder = store.calls(Op::Acquire).pop().unwrap().token;
        assert_eq!(holder.label(), Some("secret-us/secret_req-81"));
        check(send(&service, request.clone()).await, 409, "10", None);
        let _queued = start(&queueing, request.clone());
        tokio::task::yield_now().await;
        check(send(&queueing, request.clone()).await, 409, "10", None);

        store.delete(&key(PATH));
        store.rival_takes_as(&key(PATH), rival.clone());
        check(first.end().await, 500, "13", Some(&rival));
        store.free_as(&key(PATH), &rival);
    }
}

#[tokio::test(start_paused = true)]
async fn owner_label_joins_the_instance_label_and_the_request_id() {
    for (instance, header, expected) in [
        (None, None, None),
        (None, Some("req-81"), Some("req-81")),
        (None, Some(" \t "), None),
        (Some("us-1"), None, Some("us-1")),
        (Some("us-1"), Some("req-81"), Some("us-1/req-81")),
    ] {
        let store = ScriptedStore::new();
        let builder = locker_builder(store.clone(), quick());
        let builder = match instance {
            Some(name) => builder.owner(owner(name)),
            None => builder,
        };
        let service = LockLayer::new(builder.build().unwrap(), by_path)
            .request_label(|head| OwnerLabel::from_untrusted(head.headers.get("x-request-id")?))
            .layer(service_fn(|_: Request<TestBody>| async { done() }));
        let mut request = post(PATH);
        if let Some(header) = header {
            request.headers_mut().insert("x-request-id", header.parse().unwrap());
        }
        assert_eq!(send(&service, request).await.status, StatusCode::OK);
        assert_eq!(store.calls(Op::Acquire)[0].token.label(), expected);
        assert_eq!(store.calls(Op::Release)[0].token.label(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unusual_keys_are_locked_and_do_not_appear_in_responses() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let service =
        LockLayer::new(locker, |parts: &Parts| LockKey::from_parts([parts.headers["x-name"].as_bytes()]))
            .layer(service_fn(|_: Request<TestBody>| async { done() }));
    let long = "x".repeat(60 * 1024);
    for name in ["\u{1f512}\u{202e}", "a b", "{a}", long.as_str()] {
        let mut request = post(PATH);
        request.headers_mut().insert("x-name", http::HeaderValue::from_bytes(name.as_bytes()).unwrap());
        let locked = LockKey::from_parts([name]).unwrap();
        assert!(locked.as_bytes().len() <= 400, "bounded");
        let rival: OwnerToken = store.rival_takes(&locked);
        let answer = send(&service, request.clone()).await;
        assert_eq!(answer.status, StatusCode::CONFLICT);
        assert!(answer.headers.values().all(|value| value.as_bytes().is_ascii() && value.len() < 100));
        store.free_as(&locked, &rival);
        assert_eq!(service.clone().oneshot(request).await.unwrap().status(), StatusCode::OK);
    }
}
