//! Several layers around one handler, and requests that a handler forwards.

use std::convert::Infallible;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::request::Parts;
use http::{Request, Response, StatusCode};
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::{Running, ends};
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::time::{Instant, sleep};
use tower::{Layer, ServiceBuilder, ServiceExt, service_fn};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::HANDLERS_ABORTED;
use tower_redis_lock::{HeldLock, LockKey, LockLayer, Locker, OnDisconnect, OnStoreError, Rejection};

fn by_tenant(_: &Parts) -> LockKey {
    key("tenant")
}

#[tokio::test(start_paused = true)]
async fn same_key_in_nested_layers_is_acquired_once() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    let layer = LockLayer::new(locker.clone(), by_path);
    let service = ServiceBuilder::new()
        .layer(layer.clone())
        .layer(LockLayer::new(locker.with_name("inner"), by_path))
        .layer(layer)
        .service(service_fn(|_: Request<TestBody>| async { done() }));
    let start = Instant::now();
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    assert_eq!((store.count(Op::Acquire), store.count(Op::Release)), (1, 1));
    assert_eq!(start.elapsed(), ms(0));
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn key_used_by_the_outer_and_inner_of_three_layers_is_acquired_once() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(1)));
    let tenant = LockLayer::new(locker.clone(), by_tenant);
    let service = ServiceBuilder::new()
        .layer(tenant.clone())
        .layer(LockLayer::new(locker, by_path))
        .layer(tenant)
        .service(service_fn(|request: Request<TestBody>| async move {
            let innermost = request.extensions().get::<HeldLock>().expect("held");
            assert_eq!(innermost.key(), &key("tenant"));
            done()
        }));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    assert_eq!(store.count(Op::Acquire), 2);
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn exclusive_layer_inside_a_semaphore_layer_with_the_same_key_runs_one_request_at_a_time() {
    const THREE: NonZeroU8 = NonZeroU8::new(3).unwrap();
    let store = ScriptedStore::with_watch();
    let layer = LockLayer::new(locker(store.clone(), quick().max_wait(secs(10))), by_tenant);
    let inside = Arc::new(AtomicUsize::new(0));
    let service =
        ServiceBuilder::new().layer(layer.clone().at_most(THREE)).layer(layer).service(service_fn({
            move |_: Request<TestBody>| {
                let inside = Arc::clone(&inside);
                async move {
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "another request is inside");
                    sleep(ms(100)).await;
                    inside.fetch_sub(1, Ordering::SeqCst);
                    done()
                }
            }
        }));
    let requests = (0..10).map(|_| {
        let service = service.clone();
        Running::start(async move { send(&service, post("/k")).await.status })
    });
    for status in ends(requests.collect()).await {
        assert_eq!(status, StatusCode::OK);
    }
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn same_key_on_two_stores_is_acquired_on_both() {
    let stores = [ScriptedStore::new(), ScriptedStore::new()];
    let [old, new] = stores.clone().map(|store| LockLayer::new(locker(store, quick()), by_path));
    let service =
        ServiceBuilder::new().layer(old).layer(new).service(service_fn(move |_: Request<TestBody>| {
            let held = stores.each_ref().map(|store| store.memory().len());
            async move {
                assert_eq!(held, [1, 1]);
                done()
            }
        }));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
}

/// Runs a handler inside a lock for the tenant and one for the path, and asserts that it does not continue after the
/// loss of one of them.
async fn check_stopped_by_loss(lost: &str, outer: impl Fn(Locker) -> LockLayer) {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let (gate, has_continued) = (Gate::new(), Arc::new(AtomicBool::new(false)));
    let handler = service_fn({
        let (gate, has_continued) = (gate.clone(), Arc::clone(&has_continued));
        move |_: Request<TestBody>| {
            let (gate, has_continued) = (gate.clone(), Arc::clone(&has_continued));
            async move {
                gate.pass().await;
                has_continued.store(true, Ordering::SeqCst);
                done()
            }
        }
    });
    let inner = LockLayer::new(locker.clone(), by_path).on_disconnect(OnDisconnect::RunToEnd);
    let service = ServiceBuilder::new().layer(outer(locker)).layer(inner).service(handler);
    let request = Running::start(async move { send(&service, post("/k")).await.status });
    gate.until_started(1).await;
    store.take_over(&key(lost));
    assert_eq!(request.end().await, StatusCode::INTERNAL_SERVER_ERROR);
    gate.open_for(1);
    sleep(secs(5)).await;
    assert!(!has_continued.load(Ordering::SeqCst), "the handler continued after the loss of {lost}");
    assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn losing_any_nested_lock_stops_the_handler_even_in_run_to_end_mode() {
    let to_end =
        |locker, by: fn(&Parts) -> LockKey| LockLayer::new(locker, by).on_disconnect(OnDisconnect::RunToEnd);
    check_stopped_by_loss("/k", |locker| to_end(locker, |head| key(head.uri.path()))).await;
    check_stopped_by_loss("/k", |locker| to_end(locker, by_tenant)).await;
    check_stopped_by_loss("tenant", |locker| to_end(locker, by_tenant)).await;
    check_stopped_by_loss("tenant", |locker| LockLayer::new(locker, by_tenant)).await;
}

#[tokio::test(start_paused = true)]
async fn handler_that_continues_after_a_disconnect_also_keeps_the_outer_layers_lock() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let gate = Gate::new();
    let inside = gate.clone();
    let service = ServiceBuilder::new()
        .layer(LockLayer::new(locker.clone(), by_tenant))
        .layer(LockLayer::new(locker, by_path).on_disconnect(OnDisconnect::RunToEnd))
        .service(service_fn(move |_: Request<TestBody>| {
            let inside = inside.clone();
            async move {
                inside.pass().await;
                done()
            }
        }));
    let request = Running::start(service.oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    sleep(secs(30)).await;
    assert!(!store.is_free(&key("/k")) && !store.is_free(&key("tenant")));
    gate.open_for(1);
    eventually("both locks to be free", secs(5), async || store.memory().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn request_forwarded_in_the_background_keeps_its_lock() {
    let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
    let inside = Arc::new(AtomicUsize::new(0));
    let work = layer.layer(service_fn({
        let inside = Arc::clone(&inside);
        move |_: Request<TestBody>| {
            let inside = Arc::clone(&inside);
            async move {
                inside.fetch_add(1, Ordering::SeqCst);
                sleep(secs(5)).await;
                inside.fetch_sub(1, Ordering::SeqCst);
                done()
            }
        }
    }));
    let accepts = layer.layer(service_fn({
        let work = work.clone();
        move |request: Request<TestBody>| {
            let work = work.clone();
            async move {
                tokio::spawn(work.oneshot(request));
                sleep(ms(1)).await;
                Ok::<_, Infallible>(Response::builder().status(202).body(TestBody::default()).unwrap())
            }
        }
    }));
    assert_eq!(send(&accepts, post("/k")).await.status, StatusCode::ACCEPTED);
    assert_eq!(inside.load(Ordering::SeqCst), 1);
    assert_eq!(send(&work, post("/k")).await.status, StatusCode::CONFLICT);
    sleep(secs(5)).await;
    assert_eq!(send(&work, post("/k")).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn request_forwarded_after_its_response_still_has_its_lock() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let work = layer.layer(service_fn(|request: Request<TestBody>| async move {
        assert!(request.extensions().get::<HeldLock>().expect("held").is_held());
        done()
    }));
    let (later, mut requests) = tokio::sync::mpsc::unbounded_channel();
    let accepts = layer.layer(service_fn(move |request: Request<TestBody>| {
        later.send(request).unwrap();
        async { done() }
    }));
    assert_eq!(send(&accepts, post("/k")).await.status, StatusCode::OK);
    let request = requests.recv().await.unwrap();
    assert!(!store.is_free(&key("/k")));
    assert_eq!(work.oneshot(request).await.unwrap().status(), StatusCode::OK);
    assert_eq!(store.count(Op::Acquire), 1);
    assert!(store.is_free(&key("/k")));
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_while_an_inner_layer_waits_does_not_start_the_handler() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let to_end =
        |by: fn(&Parts) -> LockKey| LockLayer::new(locker.clone(), by).on_disconnect(OnDisconnect::RunToEnd);
    let started = Arc::new(AtomicBool::new(false));
    let has_started = Arc::clone(&started);
    let service = ServiceBuilder::new()
        .layer(to_end(by_tenant))
        .layer(to_end(|head| key(head.uri.path())))
        .service(service_fn(move |_: Request<TestBody>| {
            has_started.store(true, Ordering::SeqCst);
            async { done() }
        }));
    let rival = store.rival_takes(&key("/k"));
    let request = Running::start(service.oneshot(post("/k")));
    eventually("both attempts", secs(5), async || store.count(Op::Acquire) >= 2).await;
    drop(request);
    sleep(ms(10)).await;
    store.free_as(&key("/k"), &rival);
    eventually("both locks to be free", secs(5), async || store.memory().is_empty()).await;
    assert!(!started.load(Ordering::SeqCst), "the handler ran without its client");
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_between_two_layers_does_not_start_the_handler() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let work =
        LockLayer::new(locker.clone(), by_path).layer(service_fn(|_: Request<TestBody>| async { done() }));
    let gate = Gate::new();
    let (ended, mut ends) = tokio::sync::mpsc::unbounded_channel();
    let inside = gate.clone();
    let service = LockLayer::new(locker, by_tenant).on_disconnect(OnDisconnect::RunToEnd).layer(service_fn(
        move |request: Request<TestBody>| {
            let (gate, work, ended) = (inside.clone(), work.clone(), ended.clone());
            async move {
                gate.pass().await;
                let response = work.oneshot(request).await.unwrap();
                ended.send(response.extensions().get::<Rejection>().cloned()).unwrap();
                done()
            }
        },
    ));
    let request = Running::start(service.oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    gate.open_for(1);
    assert!(matches!(ends.recv().await.unwrap(), Some(Rejection::Disconnected)));
    eventually("the outer lock to be free", secs(5), async || store.memory().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_while_the_inner_service_is_busy_does_not_start_the_handler() {
    for is_down in [false, true] {
        let store = ScriptedStore::new();
        if is_down {
            store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
        }
        let locker = locker(store.clone(), quick());
        let to_end = |by: fn(&Parts) -> LockKey| {
            let layer = LockLayer::new(locker.clone(), by).on_disconnect(OnDisconnect::RunToEnd);
            layer.on_store_error(OnStoreError::Proceed)
        };
        let gate = Gate::new();
        let inside = gate.clone();
        let service = ServiceBuilder::new()
            .layer(to_end(|head| key(head.uri.path())))
            .layer(to_end(|head| key(&format!("inner:{}", head.uri.path()))))
            .concurrency_limit(1)
            .service(service_fn(move |_: Request<TestBody>| {
                let inside = inside.clone();
                async move {
                    inside.pass().await;
                    done()
                }
            }));
        let first = Running::start(service.clone().oneshot(post("/first")));
        gate.until_started(1).await;
        let second = Running::start(service.oneshot(post("/second")));
        // Until it waits for the inner service.
        sleep(secs(5)).await;
        assert_eq!(store.memory().len(), if is_down { 0 } else { 4 });
        drop(second);
        sleep(ms(10)).await;
        gate.open_for(2);
        first.end().await.unwrap();
        eventually("all locks to be free", secs(5), async || store.memory().is_empty()).await;
        assert_eq!(gate.arrived(), 0, "the handler ran without its client");
    }
}
