//! Requests through the layer: lock, handler, response.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, request, send};
use tokio::time::{Instant, sleep};
use tower::Layer;
use tower::limit::ConcurrencyLimitLayer;
use tower::{Service, ServiceBuilder, ServiceExt, service_fn};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{ACQUISITIONS, BYPASSED, HANDLERS_ABORTED, REJECTIONS};
use tower_redis_lock::{
    HeldLock, Keys, LockKey, LockLayer, LockService, LockedBody, LostReason, OnLost, OnStoreError, Rejection,
    ReleaseMode, Unguarded,
};

#[tokio::test(start_paused = true)]
async fn handler_runs_with_its_lock_which_is_released_before_the_response() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let seen = store.clone();
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        move |request: Request<TestBody>| {
            let held = request.extensions().get::<HeldLock>().expect("the lock").clone();
            assert!(request.extensions().get::<Unguarded>().is_none());
            assert!(held.is_held());
            assert_eq!(held.key(), &key("/orders/1"));
            assert!(!seen.is_free(&key("/orders/1")));
            async move { done() }
        },
    ));
    for _ in 0..3 {
        let response = service.clone().oneshot(post("/orders/1")).await.unwrap();
        assert!(store.is_free(&key("/orders/1")), "before the response");
        assert_eq!(response.status(), StatusCode::OK);
    }
    assert_eq!((store.count(Op::Acquire), store.count(Op::Release)), (3, 3));
    recorded.check_settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn second_request_gets_409_while_the_first_runs_and_other_keys_proceed() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let inside = gate.clone();
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        move |request: Request<TestBody>| {
            let (inside, first) = (inside.clone(), request.uri().path() == "/orders/1");
            async move {
                if first {
                    inside.pass().await;
                }
                done()
            }
        },
    ));
    let first = Running::start({
        let service = service.clone();
        async move { send(&service, post("/orders/1")).await.status }
    });
    gate.until_started(1).await;
    assert_eq!(send(&service, post("/orders/1")).await.status, StatusCode::CONFLICT);
    assert_eq!(send(&service, post("/orders/2")).await.status, StatusCode::OK);
    gate.open_for(1);
    assert_eq!(first.end().await, StatusCode::OK);
    gate.open_for(1);
    assert_eq!(send(&service, post("/orders/1")).await.status, StatusCode::OK);
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "409")]), 1.0);
    recorded.check_settled(4).await;
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_their_lock_hold_no_permit_of_the_inner_service() {
    let store = ScriptedStore::new();
    let rival = store.rival_takes(&key("/held"));
    let service = ServiceBuilder::new()
        .layer(LockLayer::new(locker(store.clone(), quick().max_wait(secs(30))), by_path))
        .layer(ConcurrencyLimitLayer::new(1))
        .service(service_fn(|_: Request<TestBody>| async { done() }));
    let waiters: Vec<_> = (0..5)
        .map(|_| {
            let service = service.clone();
            Running::start(async move { send(&service, post("/held")).await.status })
        })
        .collect();
    eventually("all five to wait", secs(5), async || store.count(Op::Acquire) >= 5).await;
    assert_eq!(send(&service, post("/free")).await.status, StatusCode::OK, "the only permit is free");
    store.free_as(&key("/held"), &rival);
    for waiter in waiters {
        assert_eq!(waiter.end().await, StatusCode::OK);
    }
}

/// A service that becomes ready when the test opens its gate, and never if it is broken.
struct ManuallyReady {
    gate: Gate,
    broken: Arc<AtomicBool>,
    readying: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl Clone for ManuallyReady {
    /// Readiness is not cloned, as with a service that reserves a permit.
    fn clone(&self) -> Self {
        Self { gate: self.gate.clone(), broken: Arc::clone(&self.broken), readying: None }
    }
}

impl Service<Request<TestBody>> for ManuallyReady {
    type Response = Response<TestBody>;
    type Error = &'static str;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        if self.broken.load(Ordering::Relaxed) {
            return Poll::Ready(Err("never ready"));
        }
        let gate = self.gate.clone();
        let readying = self.readying.get_or_insert_with(|| Box::pin(async move { gate.pass().await }));
        readying.as_mut().poll(cx).map(Ok)
    }

    fn call(&mut self, _: Request<TestBody>) -> Self::Future {
        assert!(self.readying.take().is_some(), "called without being made ready");
        std::future::ready(Ok(Response::new(Full::from("done"))))
    }
}

fn manually_ready(store: &ScriptedStore) -> (ManuallyReady, LockService<ManuallyReady>) {
    let inner = ManuallyReady { gate: Gate::new(), broken: Arc::default(), readying: None };
    (inner.clone(), LockLayer::new(locker(store.clone(), quick()), by_path).layer(inner))
}

#[tokio::test(start_paused = true)]
async fn inner_service_is_polled_for_readiness_only_while_the_lock_is_held() {
    let store = ScriptedStore::new();
    let (inner, mut service) = manually_ready(&store);
    let cx = &mut Context::from_waker(std::task::Waker::noop());
    assert!(service.poll_ready(cx).is_ready(), "the layer itself is always ready");
    assert_eq!(inner.gate.arrived(), 0);

    let rival = store.rival_takes(&key("/k"));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::CONFLICT);
    assert_eq!(inner.gate.arrived(), 0, "the inner service was not called");

    store.free_as(&key("/k"), &rival);
    let late = Running::start({
        let service = service.clone();
        async move { send(&service, post("/k")).await.status }
    });
    inner.gate.until_started(1).await;
    assert!(!store.is_free(&key("/k")));
    sleep(secs(20)).await;
    assert!(!store.is_free(&key("/k")), "renewed while the inner service becomes ready");
    inner.gate.open_for(1);
    assert_eq!(late.end().await, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn lock_loss_before_the_inner_service_is_ready_gets_503() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (inner, service) = manually_ready(&store);
    let late = Running::start(async move { send(&service, post("/k")).await });
    inner.gate.until_started(1).await;
    store.take_over(&key("/k"));
    let answer = late.end().await;
    assert!(matches!(answer.rejection, Some(Rejection::StoreUnavailable { .. })), "{answer:?}");
    assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 0.0, "no handler was running");
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn error_of_the_inner_service_is_returned_after_the_release() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (inner, service) = manually_ready(&store);
    inner.broken.store(true, Ordering::Relaxed);
    let error: &'static str = service.oneshot(post("/k")).await.unwrap_err();
    assert_eq!(error, "never ready");
    assert!(store.is_free(&key("/k")), "before the error is returned");

    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let failing = layer.layer(service_fn(|_: Request<TestBody>| async {
        Err::<Response<TestBody>, _>(std::io::Error::other("of the handler"))
    }));
    let error: std::io::Error = failing.oneshot(post("/k")).await.unwrap_err();
    assert_eq!(error.to_string(), "of the handler");
    assert!(store.is_free(&key("/k")));
    recorded.check_settled(2).await;
}

#[test]
fn layer_keeps_the_error_type_of_the_inner_service() {
    fn check<S, B, E>(_: &S)
    where
        S: Service<Request<TestBody>, Response = Response<LockedBody<B>>, Error = E>,
        B: http_body::Body<Data = Bytes, Error: Into<tower::BoxError>>,
    {
        // Generic code needs neither `Send` nor `'static` to read the response.
        fn is_body<B: http_body::Body>() {}
        is_body::<LockedBody<B>>();
    }
    let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
    check::<_, TestBody, Infallible>(&layer.layer(service_fn(|_: Request<TestBody>| async { done() })));
}

#[tokio::test(start_paused = true)]
async fn http_options_and_methods_not_configured_for_locking_bypass_the_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.rival_takes(&key("/k"));
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let handler = || {
        service_fn(|request: Request<TestBody>| {
            let locked = request.extensions().get::<HeldLock>().is_some();
            async move { Ok::<_, Infallible>(Response::new(Full::from(locked.to_string()))) }
        })
    };
    let all = layer.clone().layer(handler());
    let only_post = layer.methods([Method::POST]).layer(handler());
    let made_up = Method::from_bytes(b"ABC123").unwrap();

    for method in [Method::GET, Method::HEAD, Method::PUT, Method::OPTIONS, made_up] {
        assert_eq!(send(&all, request(method.clone(), "/k")).await.status, StatusCode::CONFLICT, "{method}");
        assert_eq!(send(&only_post, request(method, "/k")).await.status, StatusCode::OK);
    }
    assert_eq!(send(&only_post, request(Method::POST, "/k")).await.status, StatusCode::CONFLICT);
    assert_eq!(recorded.sum(BYPASSED, &[("reason", "disabled")]), 5.0);
    recorded.check_settled(6).await;
}

#[tokio::test(start_paused = true)]
async fn request_runs_unlocked_if_its_closure_says_so_and_gets_400_if_its_key_is_empty() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let nothing = LockLayer::new(locker.clone(), |_: &Parts| Keys::unlocked());
    let empty = LockLayer::new(locker, |_: &Parts| LockKey::new(""));
    let handler = || service_fn(|_: Request<TestBody>| async { done() });
    assert_eq!(send(&nothing.layer(handler()), post("/")).await.status, StatusCode::OK);
    let answer = send(&empty.layer(handler()), post("/")).await;
    assert_eq!(answer.status, StatusCode::BAD_REQUEST);
    assert!(matches!(answer.rejection, Some(Rejection::NoKey(_))));
    assert_eq!(store.commands(), 0);
    assert_eq!(recorded.sum(BYPASSED, &[("reason", "no_key")]), 1.0);
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "400")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn store_outage_gives_503_by_default_and_runs_the_handler_unlocked_if_fail_open() {
    let handler = || {
        service_fn(|request: Request<TestBody>| {
            let extensions = request.extensions();
            let (locked, unguarded) =
                (extensions.get::<HeldLock>().is_some(), extensions.get::<Unguarded>().is_some());
            async move { Ok::<_, Infallible>(Response::new(Full::from(format!("{locked} {unguarded}")))) }
        })
    };
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let closed = LockLayer::new(locker, by_path);
    let open = closed.clone().on_store_error(OnStoreError::Proceed);
    let (closed, open) = (closed.layer(handler()), open.layer(handler()));

    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let answer = send(&closed, post("/k")).await;
    assert_eq!(
        (answer.status, &answer.headers["retry-after"]),
        (StatusCode::SERVICE_UNAVAILABLE, &"1".parse().unwrap())
    );
    let kind = answer.rejection.unwrap();
    assert!(matches!(kind, Rejection::StoreUnavailable { kind: StoreErrorKind::Connect, .. }), "{kind:?}");
    assert_eq!(send(&open, post("/k")).await.text, "false true");
    assert_eq!(recorded.sum(BYPASSED, &[("reason", "fail_open")]), 1.0);

    store.always(Op::Acquire, Act::Do);
    assert_eq!(send(&open, post("/k")).await.text, "true false", "locked again");
    store.rival_takes(&key("/k"));
    assert_eq!(send(&open, post("/k")).await.status, StatusCode::CONFLICT, "a held lock is not bypassed");
    assert_eq!(recorded.sum(BYPASSED, &[("reason", "fail_open")]), 1.0);
    recorded.check_settled(4).await;
}

#[tokio::test(start_paused = true)]
async fn fail_open_request_gets_503_if_its_acquire_times_out_while_the_store_answers_others() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let layer = LockLayer::new(locker.clone(), by_path).on_store_error(OnStoreError::Proceed);
    let service = layer.layer(service_fn(|_: Request<TestBody>| async { done() }));
    let other = locker.acquire_unsupervised(&key("other")).await.unwrap();
    store.always(Op::Acquire, Act::Hang);
    let release = async {
        sleep(ms(1)).await;
        other.release().await.unwrap();
    };
    let (answer, ()) = tokio::join!(send(&service, post("/k")), release);
    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK, "the store answers no command");
}

#[tokio::test(start_paused = true)]
async fn lock_loss_cancels_the_handler_and_the_client_gets_500() {
    struct SetOnDrop(Arc<AtomicBool>);
    impl Drop for SetOnDrop {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let dropped = Arc::new(AtomicBool::new(false));
    let (inside, flag) = (gate.clone(), Arc::clone(&dropped));
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let service = layer.layer(service_fn(move |_: Request<TestBody>| {
        let (inside, on_drop) = (inside.clone(), SetOnDrop(Arc::clone(&flag)));
        async move {
            inside.pass().await;
            drop(on_drop);
            panic!("polled without the lock");
            #[expect(unreachable_code, reason = "gives the block its type")]
            done()
        }
    }));
    let request = Running::start(async move { send(&service, post("/k")).await });
    gate.until_started(1).await;
    let rival = store.take_over(&key("/k"));
    let answer = request.end().await;
    assert_eq!(answer.status, StatusCode::INTERNAL_SERVER_ERROR);
    assert!(answer.text.contains("urn:tower-redis-lock:lock-lost"), "{answer:?}");
    assert!(matches!(answer.rejection, Some(Rejection::LockLost(LostReason::TakenOver))));
    assert!(dropped.load(Ordering::Relaxed));
    assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 1.0);
    assert_eq!(recorded.releases("skipped"), 1.0);
    assert_eq!(store.free_as(&key("/k"), &rival), tower_redis_lock::store::Release::Released);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn lock_loss_in_notify_mode_keeps_the_response_and_adds_a_lost_reason_extension() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let settings = quick().on_lost(OnLost::Notify);
    let layer = LockLayer::new(locker(store.clone(), settings), by_path);
    let inner = store.clone();
    let service = layer.layer(service_fn(move |request: Request<TestBody>| {
        let (held, store) = (request.extensions().get::<HeldLock>().unwrap().clone(), inner.clone());
        async move {
            store.delete(&key("/k"));
            let reason = held.lost().await;
            Ok::<_, Infallible>(Response::new(Full::from(reason.to_string())))
        }
    }));
    let response = service.oneshot(post("/k")).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.extensions().get::<LostReason>(), Some(&LostReason::Deleted));
    assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 0.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn failed_release_does_not_change_the_response_and_delays_it_by_at_most_command_timeout() {
    let own = || {
        service_fn(|_: Request<TestBody>| async {
            let own = Response::builder().status(StatusCode::UNPROCESSABLE_ENTITY).header("x-own", "1");
            Ok::<_, Infallible>(own.body(Full::from("of the handler")).unwrap())
        })
    };
    let cases = [
        (Act::Fail(StoreErrorKind::Connect), ReleaseMode::BeforeResponse, ms(0)),
        (Act::Hang, ReleaseMode::BeforeResponse, ms(400)),
        (Act::Hang, ReleaseMode::Background, ms(0)),
        (Act::Slow(ms(200)), ReleaseMode::Background, ms(0)),
    ];
    for (act, mode, bound) in cases {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Release, [act]);
        let locker = locker(store.clone(), quick().command_timeout(ms(400)));
        let service = LockLayer::new(locker, by_path).release(mode).layer(own());
        let start = Instant::now();
        let answer = send(&service, post("/k")).await;
        let took = start.elapsed();
        assert!(took >= bound && took <= bound + ms(2), "{act:?} {mode:?}: {took:?}");
        assert_eq!((answer.status.as_u16(), &*answer.text), (422, "of the handler"));
        assert_eq!((&answer.headers["x-own"], answer.headers.len()), (&"1".parse().unwrap(), 1));
        eventually("the lock to be free", secs(5), async || store.is_free(&key("/k"))).await;
        recorded.check_settled(1).await;
        assert_eq!(recorded.sum(REJECTIONS, &[]), 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn handlers_own_409_is_not_counted_as_contention() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        |_: Request<TestBody>| async {
            let own = Response::builder().status(StatusCode::CONFLICT).header("etag", "\"7\"");
            Ok::<_, Infallible>(own.body(Full::from("version 7 is newer")).unwrap())
        },
    ));
    let answer = send(&service, post("/k")).await;
    assert_eq!((answer.status, &*answer.text), (StatusCode::CONFLICT, "version 7 is newer"));
    assert_eq!(answer.headers.len(), 1, "no Retry-After: {:?}", answer.headers);
    assert!(answer.rejection.is_none());
    assert_eq!(recorded.sum(REJECTIONS, &[]), 0.0);
    assert_eq!(recorded.sum(ACQUISITIONS, &[("outcome", "contended")]), 0.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn different_keys_in_one_request_are_both_held() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let view = store.clone();
    let service = ServiceBuilder::new()
        .layer(LockLayer::new(locker.clone(), by_path))
        .layer(LockLayer::new(locker, |_: &Parts| LockKey::new("inner")))
        .service(service_fn(move |_: Request<TestBody>| {
            let held = [key("/k"), key("inner")].map(|key| !view.is_free(&key));
            async move {
                assert_eq!(held, [true, true]);
                done()
            }
        }));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    assert!(store.memory().is_empty());
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn layers_that_lock_two_keys_in_opposite_orders_do_not_deadlock_beyond_max_wait() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    let on = |name: &'static str| LockLayer::new(locker.clone(), move |_: &Parts| LockKey::new(name));
    let handler = || {
        service_fn(|_: Request<TestBody>| async {
            sleep(ms(5)).await;
            done()
        })
    };
    let ab = ServiceBuilder::new().layer(on("a")).layer(on("b")).service(handler());
    let ba = ServiceBuilder::new().layer(on("b")).layer(on("a")).service(handler());
    let requests: Vec<_> = (0..20)
        .map(|number| {
            let (ab, ba) = (ab.clone(), ba.clone());
            Running::start(async move {
                match number % 2 {
                    0 => send(&ab, post("/")).await.status,
                    _ => send(&ba, post("/")).await.status,
                }
            })
        })
        .collect();
    let start = Instant::now();
    let mut statuses = BTreeSet::new();
    for request in requests {
        statuses.insert(request.end().await.as_u16());
    }
    assert!(start.elapsed() <= secs(5), "longer than two max_wait: {:?}", start.elapsed());
    assert!(statuses.is_subset(&BTreeSet::from([200, 409])), "{statuses:?}");
    eventually("both to be free", secs(5), async || store.memory().is_empty()).await;
    assert_eq!(recorded.sum(tower_redis_lock::telemetry::names::WAITING, &[]), 0.0);
}

#[tokio::test]
async fn panic_in_an_application_callback_fails_only_that_request() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let marked = |parts: &Parts, what: &str| parts.headers.get("x-panic").is_some_and(|value| value == what);
    let extractor = move |parts: &Parts| {
        assert!(!marked(parts, "key"), "in the key extractor");
        by_path(parts)
    };
    let rejections = Arc::new(AtomicUsize::new(0));
    let layer = LockLayer::new(locker(store.clone(), quick()), extractor).reject_with({
        let rejections = Arc::clone(&rejections);
        move |rejection, _| {
            assert_ne!(rejections.fetch_add(1, Ordering::Relaxed), 0, "in the first rejection");
            rejection
        }
    });
    let service = layer.layer(service_fn(|request: Request<TestBody>| async move {
        assert!(request.headers().get("x-panic").is_none(), "in the handler");
        done()
    }));
    let with = |path: &str, what: &'static str| {
        let mut request = post(path);
        request.headers_mut().insert("x-panic", what.parse().unwrap());
        request
    };
    let spawn = |request| {
        let service = service.clone();
        tokio::spawn(async move { send(&service, request).await.status })
    };
    store.rival_takes(&key("/held"));

    let mut calm = Vec::new();
    for round in 0..50 {
        calm.push(spawn(post(&format!("/calm/{round}"))));
        match round {
            10 => assert!(spawn(with("/k", "key")).await.unwrap_err().is_panic()),
            20 => assert!(spawn(with("/k", "handler")).await.unwrap_err().is_panic()),
            30 => assert!(spawn(post("/held")).await.unwrap_err().is_panic()),
            _ => {}
        }
    }
    for request in calm {
        assert_eq!(request.await.unwrap(), StatusCode::OK);
    }
    assert_eq!(spawn(post("/held")).await.unwrap(), StatusCode::CONFLICT);
    eventually("the lock of the handler that panicked", secs(5), async || store.is_free(&key("/k"))).await;
    assert_eq!(spawn(post("/k")).await.unwrap(), StatusCode::OK);
    // 50 undisturbed requests, one panic in the handler, two refused requests, and the last one. The request without
    // a key did not start an acquisition.
    recorded.check_settled(54).await;
}

#[tokio::test(start_paused = true)]
async fn request_during_shutdown_gets_503() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let service =
        LockLayer::new(locker.clone(), by_path).layer(service_fn(|_: Request<TestBody>| async { done() }));
    locker.drain(secs(1)).await;
    let answer = send(&service, post("/k")).await;
    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(matches!(answer.rejection, Some(Rejection::ShuttingDown)));
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "503")]), 1.0);
}

/// Sends a second request for the same key while the store has not answered the first one.
async fn check_short_timeout(timeout: &'static str, policy: OnStoreError) {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(200)));
    let layer = LockLayer::new(locker(store, quick().max_wait(secs(1))), by_path).on_store_error(policy);
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let service = layer.layer(service_fn(move |_: Request<TestBody>| {
        counted.fetch_add(1, Ordering::Relaxed);
        async {
            sleep(secs(1)).await;
            done()
        }
    }));
    let first = Running::start({
        let service = service.clone();
        async move { send(&service, post("/k")).await.status }
    });
    sleep(ms(50)).await;
    let mut impatient = post("/k");
    impatient.headers_mut().insert("grpc-timeout", timeout.parse().unwrap());
    assert_eq!(send(&service, impatient).await.status, StatusCode::CONFLICT, "{timeout} {policy:?}");
    assert_eq!(first.end().await, StatusCode::OK);
    assert_eq!(runs.load(Ordering::Relaxed), 1, "{timeout} {policy:?}");
}

#[tokio::test(start_paused = true)]
async fn client_with_a_short_timeout_gets_409_and_does_not_bypass_the_lock() {
    for timeout in ["0n", "1n", "1m", "100m"] {
        for policy in [OnStoreError::Reject, OnStoreError::Proceed] {
            check_short_timeout(timeout, policy).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_with_a_short_timeout_runs_without_a_lock_only_if_the_store_stays_down() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick().max_wait(secs(1))), by_path);
    let service =
        layer.on_store_error(OnStoreError::Proceed).layer(service_fn(|request: Request<TestBody>| {
            let is_locked = request.extensions().get::<HeldLock>().is_some();
            async move { Ok::<_, Infallible>(Response::new(Full::from(is_locked.to_string()))) }
        }));
    let send_with = async |timeout: &'static str| {
        let mut impatient = post("/k");
        impatient.headers_mut().insert("grpc-timeout", timeout.parse().unwrap());
        let answer = send(&service, impatient).await;
        (answer.status, answer.text)
    };
    store.next(Op::Acquire, [Act::Fail(StoreErrorKind::Connect)]);
    assert_eq!(send_with("0n").await.0, StatusCode::SERVICE_UNAVAILABLE);
    for timeout in ["1m", "10S"] {
        store.next(Op::Acquire, [Act::Fail(StoreErrorKind::Connect)]);
        assert_eq!(send_with(timeout).await, (StatusCode::OK, "true".to_owned()), "{timeout}");
    }
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    assert_eq!(send(&service, post("/k")).await.text, "false");
    sleep(secs(1)).await;
    assert_eq!(send_with("0n").await, (StatusCode::OK, "false".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn wrong_type_or_moved_error_gets_503_even_in_fail_open_mode() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path).on_store_error(OnStoreError::Proceed);
    let service = layer.layer(service_fn(|_: Request<TestBody>| async { done() }));
    for kind in [StoreErrorKind::WrongType, StoreErrorKind::Moved] {
        store.next(Op::Acquire, [Act::Fail(kind)]);
        assert_eq!(send(&service, post("/k")).await.status, StatusCode::SERVICE_UNAVAILABLE, "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn head_request_is_locked_if_get_requests_are_configured_for_locking() {
    let store = ScriptedStore::new();
    store.rival_takes(&key("/k"));
    let layer = LockLayer::new(locker(store, quick()), by_path).methods([Method::GET]);
    let service = layer.layer(service_fn(|_: Request<TestBody>| async { done() }));
    for (method, status) in [(Method::GET, 409), (Method::HEAD, 409), (Method::POST, 200)] {
        assert_eq!(send(&service, request(method.clone(), "/k")).await.status, status, "{method}");
    }
}
