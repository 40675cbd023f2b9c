//! Handlers and key functions with large futures, on tokio's default stack of 2 MiB.
//!
//! A debug build copies a future to the stack whenever it is moved. Each test runs in a process of
//! its own, because a stack overflow aborts the process.

use std::convert::Infallible;
use std::hint::black_box;

use axum::{Router, routing::any};
use bytes::Bytes;
use http::{Method, Request, Response};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::secs;
use test_support::lockers::ttl_and_wait;
use test_support::process::output_of_this_test;
use test_support::service::{TestBody, done, post, request};
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_redis_lock::{LockKey, LockLayer, Locker, OnDisconnect, OnStoreError, StoreErrorKind};

const BYTES: usize = 64 * 1024;

async fn handler<B>(request: Request<B>) -> Result<Response<TestBody>, Infallible> {
    let mut array = [0_u8; BYTES];
    black_box(&mut array);
    let gate = request.extensions().get::<Gate>().cloned();
    match gate {
        Some(gate) => gate.pass().await,
        None => tokio::task::yield_now().await,
    }
    black_box(&array);
    done()
}

async fn large_key(name: &str) -> LockKey {
    let mut array = [0_u8; BYTES];
    black_box(&mut array);
    tokio::task::yield_now().await;
    black_box(&array);
    key(name)
}

fn router() -> Router {
    Router::new().route("/", any(handler::<axum::body::Body>))
}

fn locker_on(store: ScriptedStore) -> Locker {
    locker(store, ttl_and_wait(secs(600), secs(0)).command_timeout(secs(60)))
}

/// Sends a locked request, an unlocked one, and one whose client leaves, each on a worker thread.
async fn check<S, B>(service: S)
where
    S: Service<Request<TestBody>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
{
    let start = |request| {
        let service = service.clone();
        tokio::spawn(async move { Box::pin(service.oneshot(request)).await.unwrap().status() })
    };
    for method in [Method::POST, Method::OPTIONS] {
        assert_eq!(start(request(method, "/")).await.unwrap(), 200);
    }
    let (gate, mut request) = (Gate::new(), post("/"));
    request.extensions_mut().insert(gate.clone());
    let client = start(request);
    gate.until_started(1).await;
    client.abort();
    assert!(client.await.unwrap_err().is_cancelled());
    gate.open_for(1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn handler_of_64_kib_runs_without_a_layer_with_nested_layers_and_during_an_outage() {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    check(service_fn(handler)).await;
    check(router()).await;
    for mode in [OnDisconnect::Stop, OnDisconnect::RunToEnd] {
        let down = ScriptedStore::new();
        down.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
        for locker in [ScriptedStore::new(), down].map(locker_on) {
            let locks = |name| {
                LockLayer::new(locker.clone(), key(name))
                    .on_disconnect(mode)
                    .on_store_error(OnStoreError::Proceed)
            };
            check(locks("a").layer(service_fn(handler))).await;
            check(router().layer(locks("b"))).await;
            check((locks("c"), locks("d"), locks("c")).layer(service_fn(handler))).await;
            check(router().layer(locks("e")).layer(locks("f")).layer(locks("e"))).await;
            assert_eq!(locker.drain(secs(60)).await.stopped(), 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn key_functions_of_64_kib_run_in_nested_layers_around_a_handler_of_64_kib() {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    for mode in [OnDisconnect::Stop, OnDisconnect::RunToEnd] {
        let locker = locker_on(ScriptedStore::new());
        let plain =
            |name| LockLayer::from_body_fn(locker.clone(), move |_, _| large_key(name)).on_disconnect(mode);
        let axum =
            |name| LockLayer::from_fn(locker.clone(), move |_: Bytes| large_key(name)).on_disconnect(mode);
        check((plain("a"), plain("b"), plain("a")).layer(service_fn(handler))).await;
        check(router().layer(axum("c")).layer(axum("d")).layer(axum("c"))).await;
        assert_eq!(locker.drain(secs(60)).await.stopped(), 0);
    }
}
