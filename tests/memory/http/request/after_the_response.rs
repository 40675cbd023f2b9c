//! Work of a request that outlasts its response or its client: moved handles, and streams.

use std::convert::Infallible;
use std::future::pending;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::{MethodRouter, any};
use futures_util::stream::{iter, once};
use futures_util::{FutureExt, StreamExt};
use http::Method;
use http_body_util::BodyExt;
use test_support::doubles::gate::Gate;
use test_support::doubles::logged::Logged;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{HeldLock, HeldLocks, LockLayer, LockSettings, OnDisconnect, ReleaseMode};

use crate::lock::work::cut::{TTL, expires, setup};

async fn call(route: MethodRouter, method: Method) -> Response {
    let request = Request::builder().method(method).body(Body::empty()).unwrap();
    Router::new().route("/", route).oneshot(request).await.unwrap()
}

/// A response whose frames each wait at `gate`.
fn stream(gate: &Gate) -> MethodRouter {
    let gate = gate.clone();
    let step = move |_| {
        let gate = gate.clone();
        async move {
            gate.pass().await;
            Ok::<_, Infallible>("item")
        }
    };
    any(async move || Body::from_stream(iter(0..3).then(step)))
}

#[tokio::test(start_paused = true)]
async fn moved_handle_keeps_its_locks_until_its_last_clone_is_dropped() {
    for release in [ReleaseMode::BeforeResponse, ReleaseMode::Background] {
        for (moved, kept) in [("nothing", 0), ("HeldLock", 1), ("HeldLocks", 2), ("extensions", 2)] {
            let ((store, locker), (sender, mut task)) = (setup(LockSettings::builder()), unbounded_channel());
            let handler = async move |lock: HeldLock, locks: HeldLocks, request: Request| {
                let handle: Box<dyn Send> = match moved {
                    "HeldLock" => Box::new((lock.clone(), lock)),
                    "HeldLocks" => Box::new(locks),
                    "extensions" => Box::new(request.into_parts().0),
                    _ => Box::new(()),
                };
                sender.send(handle).unwrap();
            };
            let locks = LockLayer::from_fn(locker, async || [key("a"), key("b")]).release(release);
            assert_eq!(call(any(handler).layer(locks), Method::POST).await.status(), 200);
            if release == ReleaseMode::BeforeResponse {
                assert_eq!(store.held_keys().len(), kept, "{moved}");
            }
            sleep(3 * TTL).await;
            assert_eq!(store.held_keys().len(), kept, "{moved}");
            drop(task.recv().await);
            sleep(ms(1)).await;
            assert_eq!(store.held_keys(), [], "{moved}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handle_that_is_never_dropped_keeps_its_lock_for_max_hold_and_one_ttl() {
    let ((store, locker), (sender, _task)) = (setup(LockSettings::builder()), unbounded_channel());
    let handler = async move |lock: HeldLock| sender.send(lock).unwrap();
    call(any(handler).layer(LockLayer::new(locker, key("k"))), Method::POST).await;
    sleep(secs(299)).await;
    assert!(!store.is_free(&key("k")));
    sleep(secs(1) + TTL).await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn dropped_stream_is_not_polled_again_and_is_cut_unless_the_method_is_safe_or_the_layer_stops() {
    use OnDisconnect::{RunToEnd, Stop};
    for (method, mode, is_cut) in
        [(Method::POST, RunToEnd, true), (Method::GET, RunToEnd, false), (Method::POST, Stop, false)]
    {
        for layers in [&["a"][..], &["a", "b"]] {
            let (log, gate, (store, locker)) = (Logged::start(), Gate::new(), setup(LockSettings::builder()));
            let layer = |name| LockLayer::new(locker.clone(), key(name)).on_disconnect(mode);
            let route = layers.iter().fold(stream(&gate), |route, name| route.layer(layer(name)));
            drop(call(route, method.clone()).await);
            gate.open_for(3);
            sleep(ms(1)).await;
            let busy = if is_cut { layers.len() } else { 0 };
            assert_eq!((store.held_keys().len(), gate.arrived()), (busy, 1), "{method} {mode:?}");
            assert_eq!(log.lines_with("choose OnDisconnect::Stop").len(), busy, "{}", log.text());
            sleep(TTL).await;
            assert_eq!(store.held_keys(), []);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn streams_that_are_left_together_use_up_no_permits_and_block_no_other_key() {
    for way in ["plain", "handle in the stream", "run in the stream", "call in the stream"] {
        let (_, locker) = setup(LockSettings::builder());
        let own = locker.with_settings(LockSettings::builder().max_wait(TTL).build().unwrap());
        let handler = async move |lock: HeldLock| {
            let lock = (way != "plain").then_some(lock);
            Body::from_stream(once(async move {
                match (way, &lock) {
                    ("run in the stream", Some(lock)) => drop(lock.run(pending::<()>()).await),
                    ("call in the stream", _) => drop(own.with_lock(&key("row"), |_| pending::<()>()).await),
                    _ => pending().await,
                }
                Ok::<_, Infallible>("")
            }))
        };
        let route = any(handler).layer(LockLayer::new(locker, key("k").at_most(3.try_into().unwrap())));
        for _ in 0..if way == "plain" { 1100 } else { 4 } {
            assert_eq!(call(route.clone(), Method::POST).await.status(), 200, "{way}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cut_of_a_stream_cuts_the_call_that_it_awaits_but_not_one_that_the_handler_has_left() {
    for is_awaited in [true, false] {
        let (gate, (_, locker)) = (Gate::new(), setup(LockSettings::builder()));
        let (own, passed) = (locker.clone(), gate.clone());
        let handler = async move || {
            let work = |_| async move { (passed.pass().await, passed.pass().await) };
            let mut call = Some(async move { own.with_lock(&key("row"), work).await }.boxed());
            if let Some(call) = call.take_if(|_| !is_awaited) {
                timeout(secs(1), call).await.unwrap_err();
            }
            Body::from_stream(
                iter(call).then(|call| call.map(|ended| ended.map(|_| ""))).chain(once(pending())),
            )
        };
        drop(call(any(handler).layer(LockLayer::new(locker.clone(), key("k"))), Method::POST).await);
        sleep(secs(1)).await;
        gate.open_for(2);
        assert_eq!(expires(&locker, &key("row")).await, is_awaited);
        assert_eq!(gate.arrived(), if is_awaited { 1 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn body_of_known_length_is_cut_a_ttl_after_its_client_left() {
    let (_, locker) = setup(LockSettings::builder());
    let handler = async || {
        ([("content-length", "4")], Body::from_stream(once(pending::<Result<String, Infallible>>())))
    };
    drop(call(any(handler).layer(LockLayer::new(locker.clone(), key("k"))), Method::POST).await);
    sleep(TTL + ms(1)).await;
    assert!(expires(&locker, &key("k")).await);
}

#[tokio::test(start_paused = true)]
async fn body_that_stays_open_after_its_last_byte_has_ended() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let commit = gate.clone();
    let handler = async move || {
        let last = once(async move {
            commit.pass().await;
            Ok::<_, Infallible>("")
        });
        ([("content-length", "4")], Body::from_stream(iter([Ok("done")]).chain(last)))
    };
    let response = call(any(handler).layer(LockLayer::new(locker, key("k"))), Method::POST).await;
    assert_eq!(response.collect().await.unwrap().to_bytes(), "done");
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn body_whose_client_left_early_ends_with_its_last_byte() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let step = gate.clone();
    let handler = async move || {
        let last = once(async move { step.pass().map(|()| Ok::<_, Infallible>("done")).await });
        ([("content-length", "4")], Body::from_stream(last.chain(once(pending()))))
    };
    drop(call(any(handler).layer(LockLayer::new(locker, key("k"))), Method::POST).await);
    sleep(secs(1)).await;
    assert!(!store.is_free(&key("k")));
    gate.open_for(1);
    sleep(secs(1)).await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn stop_frees_both_keys_of_a_handler_that_nests_their_runs() {
    let (store, locker) = setup(LockSettings::builder());
    let locks = LockLayer::from_fn(locker, async || [key("a"), key("b")]).on_disconnect(OnDisconnect::Stop);
    let handler = async |held: HeldLocks| _ = held[0].run(held[1].run(pending::<()>())).await;
    timeout(secs(1), call(any(handler).layer(locks), Method::GET)).await.unwrap_err();
    sleep(ms(1)).await;
    assert_eq!(store.held_keys(), []);
}

#[tokio::test(start_paused = true)]
async fn drain_leaves_the_lock_of_a_waiting_stream_to_expire_unless_the_method_is_safe() {
    for (method, stays, reads) in
        [(Method::POST, true, true), (Method::POST, true, false), (Method::GET, false, true)]
    {
        let (store, first) = setup(LockSettings::builder());
        let route = stream(&Gate::new()).layer(LockLayer::new(first.clone(), key("k")));
        let response = call(route, method).await;
        let client = Running::start(sleep(secs(if reads { 0 } else { 2 })).then(|()| response.collect()));
        assert_eq!(first.drain(secs(1)).await.stopped(), 1);
        assert!(client.end().await.is_err());
        assert_eq!(expires(&locker(store, LockSettings::builder()), &key("k")).await, stays);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_frees_the_lock_after_a_disconnect_and_after_max_hold() {
    for patience in [secs(1), secs(600)] {
        let (_, locker) = setup(LockSettings::builder());
        let locks = LockLayer::new(locker.clone(), key("k")).on_disconnect(OnDisconnect::Stop);
        let _ = timeout(patience, call(any(pending::<()>).layer(locks), Method::POST)).await;
        assert!(!expires(&locker, &key("k")).await);
    }
}

#[tokio::test(start_paused = true)]
async fn short_step_after_the_last_byte_ends_and_releases_before_the_client_has_that_byte() {
    for chunks in [1, 2, 3, 40] {
        let (store, locker) = setup(LockSettings::builder());
        let handler = async move || {
            let end = once(sleep(ms(5))).filter_map(async |()| None);
            let body = Body::from_stream(iter(vec![Ok::<_, Infallible>("x"); chunks]).chain(end));
            ([("content-length", chunks.to_string())], body)
        };
        let mut response = call(any(handler).layer(LockLayer::new(locker, key("k"))), Method::POST).await;
        let mut bytes = 0;
        while bytes < chunks {
            bytes += response.frame().await.unwrap().unwrap().into_data().unwrap().len();
        }
        assert!(store.is_free(&key("k")), "{chunks} chunks");
    }
}

#[tokio::test(start_paused = true)]
async fn disconnect_under_stop_or_from_a_get_stream_frees_the_lock_of_work_inside_run() {
    let waits = async |lock: HeldLock| lock.run(pending::<&'static str>()).await;
    let handler = any(async move |lock: HeldLock| waits(lock).await.unwrap());
    let stream = any(async move |lock: HeldLock| Body::from_stream(once(waits(lock))));
    for (route, method, mode) in [
        (handler, Method::POST, OnDisconnect::Stop),
        (stream.clone(), Method::POST, OnDisconnect::Stop),
        (stream, Method::GET, OnDisconnect::RunToEnd),
    ] {
        let (_, locker) = setup(LockSettings::builder());
        let route = route.layer(LockLayer::new(locker.clone(), key("k")).on_disconnect(mode));
        drop(timeout(secs(1), call(route, method.clone())).await);
        assert!(!expires(&locker, &key("k")).await, "{method} {mode:?}");
    }
}
