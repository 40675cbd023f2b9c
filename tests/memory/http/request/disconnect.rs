//! Clients that disconnect while their handlers run, in particular with `OnDisconnect::RunToEnd`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt;
use http::{Method, Request, Response, StatusCode};
use test_support::doubles::Tune;
use test_support::doubles::cancellation::{check_clean, releases_and_clean_ups};
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, request, send};
use tokio::time::{advance, sleep, timeout};
use tower::Layer;
use tower::{ServiceExt, service_fn};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::HANDLERS_ABORTED;
use tower_redis_lock::{
    HeldLock, LockLayer, LockSettings, Locker, MemoryStore, OnDisconnect, OnLost, OnStoreError, Rejection,
};

/// A layer with the default, so its handlers continue after a disconnect.
fn to_the_end(locker: Locker) -> LockLayer {
    LockLayer::new(locker, by_path)
}

/// A service whose handler waits at the gate, and is counted in `ends` when it has ended.
fn service(
    layer: LockLayer,
    gate: &Gate,
    ends: &Arc<AtomicUsize>,
) -> impl tower::Service<
    Request<TestBody>,
    Response = Response<tower_redis_lock::LockedBody<TestBody>>,
    Error = Infallible,
    Future: Send,
> + Clone
+ Send
+ 'static {
    let (gate, ends) = (gate.clone(), Arc::clone(ends));
    layer.layer(service_fn(move |_: Request<TestBody>| {
        let (gate, ends) = (gate.clone(), Arc::clone(&ends));
        async move {
            gate.pass().await;
            ends.fetch_add(1, Ordering::Relaxed);
            done()
        }
    }))
}

#[tokio::test(start_paused = true)]
async fn handler_stops_on_disconnect_with_stop() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let ends = Arc::default();
    let service = service(
        LockLayer::new(locker(store.clone(), quick()), by_path).on_disconnect(OnDisconnect::Stop),
        &gate,
        &ends,
    );
    let request = Running::start(service.oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    gate.open_for(1);
    check_clean("after the disconnect", &store, &recorded, 1).await;
    assert_eq!(ends.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn handler_that_continues_after_a_disconnect_holds_its_lock_until_it_ends() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let ends = Arc::default();
    let service = service(to_the_end(locker(store.clone(), quick())), &gate, &ends);
    let request = Running::start(service.clone().oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    tokio::time::sleep(secs(30)).await;
    assert!(!store.is_free(&key("/k")), "held and renewed");
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::CONFLICT);
    gate.open_for(1);
    eventually("the handler to end", secs(5), async || ends.load(Ordering::Relaxed) == 1).await;
    check_clean("after its end", &store, &recorded, 2).await;
    assert_eq!(releases_and_clean_ups(&store), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn middleware_inside_the_layer_keeps_its_own_lock_after_a_disconnect() {
    let (store, gate) = (ScriptedStore::new(), Gate::new());
    let locker = locker(store.clone(), quick());
    let (own, inside) = (locker.clone(), gate.clone());
    let handler = service_fn(move |_: Request<TestBody>| {
        let inside = inside.clone();
        async move {
            inside.pass().await;
            done()
        }
    });
    let middleware = service_fn(move |request: Request<TestBody>| {
        let (own, handler) = (own.clone(), handler.clone());
        async move { own.with_lock(&key("tenant"), |_held| handler.oneshot(request)).await.unwrap() }
    });
    let request = Running::start(to_the_end(locker).layer(middleware).oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    tokio::time::sleep(secs(30)).await;
    assert_eq!(store.memory().len(), 2, "both locks are held");
    gate.open_for(1);
    eventually("both locks to be free", secs(5), async || store.memory().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn run_to_end_mode_behaves_like_the_default_while_the_client_is_connected() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let ends = Arc::default();
    let service = service(to_the_end(locker(store.clone(), quick())), &gate, &ends);
    gate.open_for(1);
    assert_eq!(send(&service, post("/k")).await.text, "done");
    assert!(store.is_free(&key("/k")), "before the response");
    recorded.check_settled(1).await;
    assert_eq!(releases_and_clean_ups(&store), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn fail_open_handler_in_run_to_end_mode_continues_after_a_disconnect() {
    let (store, gate, ends) = (ScriptedStore::new(), Gate::new(), Arc::default());
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let locker = locker(store, quick());
    let layer = to_the_end(locker.clone()).on_store_error(OnStoreError::Proceed);
    let request = Running::start(service(layer, &gate, &ends).oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    shutdown_waits_for_the_handler(&locker, &gate, &ends).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_a_handler_that_continues_after_a_disconnect_and_a_lock_loss() {
    for is_lost_before in [true, false] {
        let (store, gate, ends) = (ScriptedStore::new(), Gate::new(), Arc::default());
        let locker = locker(store.clone(), quick().on_lost(OnLost::Notify));
        let mut request =
            Some(Running::start(service(to_the_end(locker.clone()), &gate, &ends).oneshot(post("/k"))));
        gate.until_started(1).await;
        request = request.filter(|_| is_lost_before);
        store.delete(&key("/k"));
        sleep(secs(5)).await;
        drop(request);
        shutdown_waits_for_the_handler(&locker, &gate, &ends).await;
    }
}

async fn shutdown_waits_for_the_handler(locker: &Locker, gate: &Gate, ends: &AtomicUsize) {
    // The runtime drops the request.
    sleep(ms(1)).await;
    assert_eq!(locker.drain(secs(1)).await.unfinished(), 1);
    gate.open_for(1);
    assert_eq!(locker.drain(secs(5)).await.unfinished(), 0);
    assert_eq!(ends.load(Ordering::Relaxed), 1);
}

/// The layer does not lock `GET` here, so it changes nothing for such a request.
#[tokio::test(start_paused = true)]
async fn handler_of_a_request_that_the_layer_does_not_lock_stops_on_disconnect() {
    let (gate, ends) = (Gate::new(), Arc::default());
    let layer = to_the_end(locker(ScriptedStore::new(), quick())).methods([Method::POST]);
    let request = Running::start(service(layer, &gate, &ends).oneshot(request(Method::GET, "/k")));
    gate.until_started(1).await;
    drop(request);
    gate.open_for(1);
    sleep(secs(5)).await;
    assert_eq!(ends.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_while_waiting_does_not_start_the_handler() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let ends = Arc::default();
    let rival = store.rival_takes(&key("/k"));
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let service = service(to_the_end(locker), &gate, &ends);
    let request = Running::start(service.oneshot(post("/k")));
    eventually("an attempt", secs(5), async || store.count(Op::Acquire) > 0).await;
    drop(request);
    store.free_as(&key("/k"), &rival);
    check_clean("after the disconnect", &store, &recorded, 1).await;
    assert_eq!((gate.arrived(), ends.load(Ordering::Relaxed)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn handler_that_continues_after_a_disconnect_stops_on_lock_loss_except_in_notify_mode() {
    for (on_lost, expected_ends) in [(OnLost::Abort, 0), (OnLost::Notify, 1)] {
        let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
        let ends = Arc::default();
        let locker = locker(store.clone(), quick().on_lost(on_lost));
        let service = service(to_the_end(locker), &gate, &ends);
        let request = Running::start(service.oneshot(post("/k")));
        gate.until_started(1).await;
        drop(request);
        store.delete(&key("/k"));
        tokio::time::sleep(secs(5)).await;
        gate.open_for(1);
        tokio::time::sleep(secs(5)).await;
        assert_eq!(ends.load(Ordering::Relaxed), expected_ends, "{on_lost:?}");
        assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 1.0 - expected_ends as f64, "{on_lost:?}");
        check_clean("after the loss", &store, &recorded, 1).await;
    }
}

/// The process is paused until the lock has expired. Then either the disconnect or the loss is noticed first.
#[tokio::test(start_paused = true)]
async fn handler_whose_lock_expired_before_the_disconnect_is_stopped_and_counted_once() {
    for disconnects in [true, false] {
        let (recorded, gate, ends) = (Recorded::start(), Gate::new(), Arc::default());
        let service = service(to_the_end(locker(ScriptedStore::new(), quick())), &gate, &ends);
        let mut request = Box::pin(service.oneshot(post("/k")));
        assert!(timeout(ms(10), request.as_mut()).await.is_err());
        assert_eq!(gate.arrived(), 1);
        // Polled once, so that the background task does not run.
        assert!(advance(secs(30)).now_or_never().is_none());
        if disconnects {
            drop(request);
        } else {
            assert_eq!(request.await.unwrap().status(), StatusCode::INTERNAL_SERVER_ERROR);
        }
        gate.open_for(1);
        sleep(secs(5)).await;
        assert_eq!(ends.load(Ordering::Relaxed), 0);
        assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 1.0, "disconnects: {disconnects}");
    }
}

/// `call` blocks for so long that the lock is lost before it has returned the future of the handler.
#[tokio::test]
async fn handler_whose_lock_is_lost_during_call_does_not_run_in_the_background() {
    let ends = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&ends);
    let settings = LockSettings::builder().ttl(secs(1)).without_renewal().build().unwrap();
    let locker = Locker::builder(MemoryStore::new(), "lock:").settings(settings).build().unwrap();
    let service = to_the_end(locker).layer(service_fn(move |_: Request<TestBody>| {
        std::thread::sleep(ms(1100));
        let ends = Arc::clone(&counted);
        async move {
            tokio::time::sleep(ms(50)).await;
            ends.fetch_add(1, Ordering::Relaxed);
            done()
        }
    }));
    let answer = service.oneshot(post("/k")).await.unwrap();
    assert_eq!(answer.status(), StatusCode::INTERNAL_SERVER_ERROR);
    tokio::time::sleep(ms(500)).await;
    assert_eq!(ends.load(Ordering::Relaxed), 0, "the handler continued without its lock");
}

#[tokio::test(start_paused = true)]
async fn handler_that_panics_after_a_disconnect_releases_the_lock() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let inside = gate.clone();
    let handler = service_fn(move |_: Request<TestBody>| {
        let inside = inside.clone();
        async move {
            inside.pass().await;
            assert_eq!(inside.arrived(), 1, "intended");
            done()
        }
    });
    let service = to_the_end(locker(store.clone(), quick())).layer(handler);
    let request = Running::start(service.oneshot(post("/k")));
    gate.until_started(1).await;
    drop(request);
    gate.open_for(1);
    check_clean("after the panic", &store, &recorded, 1).await;
    assert_eq!(recorded.releases("released"), 1.0);
}

#[tokio::test(start_paused = true)]
async fn clone_of_the_handle_lets_a_spawned_task_hold_the_lock_after_the_response() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let inside = gate.clone();
    let service = LockLayer::new(locker(store.clone(), quick()), by_path).layer(service_fn(
        move |request: Request<TestBody>| {
            let kept = request.extensions().get::<HeldLock>().unwrap().clone();
            let inside = inside.clone();
            tokio::spawn(async move {
                inside.pass().await;
                drop(kept);
            });
            async { done() }
        },
    ));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    tokio::time::sleep(secs(30)).await;
    assert!(!store.is_free(&key("/k")), "held and renewed");
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::CONFLICT);
    gate.open_for(1);
    check_clean("after the work", &store, &recorded, 2).await;
    assert_eq!(releases_and_clean_ups(&store), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn new_requests_get_503_while_1000_handlers_still_run_for_disconnected_clients() {
    let (store, gate, ends) = (ScriptedStore::new(), Gate::new(), Arc::default());
    let service = service(to_the_end(locker(store, quick())), &gate, &ends);
    let requests: Vec<_> = (0..1000)
        .map(|number| Running::start(service.clone().oneshot(post(&format!("/{number}")))))
        .collect();
    gate.until_started(1000).await;
    assert_eq!(gate.arrived(), 0);
    drop(requests);
    tokio::time::sleep(ms(1)).await;
    let logged = test_support::doubles::logged::Logged::start();
    let answer = send(&service, post("/other")).await;
    assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(logged.lines_with("1000 handlers for OnDisconnect::RunToEnd").len(), 1);
    assert!(matches!(answer.rejection, Some(Rejection::Overloaded)));
    gate.open_for(1001);
    eventually("the handlers to end", secs(5), async || ends.load(Ordering::Relaxed) == 1000).await;
    assert_eq!(send(&service, post("/other")).await.status, StatusCode::OK);
}
