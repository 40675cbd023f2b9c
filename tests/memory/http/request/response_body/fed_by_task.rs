//! What a client that leaves does to a response with a `LockedStream`, under one to three layers.

use std::future::pending;

use axum::body::Body;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use axum::{Extension, extract::Request};
use futures_util::{FutureExt, StreamExt, stream};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::service;
use tokio::time::{sleep, timeout};
use tower::{BoxError, ServiceExt};
use tower_redis_lock::{HeldLocks, LockLayer, LockSettings, LockedStream, OnDisconnect};

type Text = LockedStream<&'static str, BoxError>;

/// Sends a word, and saves at the gate when its client has left.
fn answer(locks: &HeldLocks, saving: Gate) -> Text {
    locks.stream(async move |words| {
        let _ = words.send("hello");
        words.closed().await;
        saving.pass().await;
        Ok(())
    })
}

/// Leaves as soon as the response has nothing more to send. Returns how many keys stay busy after the work.
async fn busy_keys<F>(
    layers: usize,
    respond: impl Fn(HeldLocks, Gate) -> F + Clone + Send + Sync + 'static,
) -> usize
where
    F: Future<Output = Response> + Send,
{
    let (store, saving) = (ScriptedStore::new(), Gate::new());
    let (locker, gate) = (locker(store.clone(), LockSettings::builder()), saving.clone());
    let mut route: MethodRouter = post(async move |locks: HeldLocks| respond(locks, gate).await);
    for (index, name) in ["a", "b", "c"][..layers].iter().enumerate() {
        if index == 2 {
            // A task between two layers hides the outer one's scope from the handler.
            let spawn = async |request: Request, next: Next| tokio::spawn(next.run(request)).await.unwrap();
            route = route.layer(from_fn(spawn));
        }
        route = route.layer(LockLayer::new(locker.clone(), key(name)));
    }
    let body = route.oneshot(service::post("/")).await.unwrap().into_body();
    let _ = timeout(secs(1), body.into_data_stream().count()).await;
    saving.until_started(1).await;
    // A cut of the response does not stop the work. It keeps the keys busy only if the work ends within a TTL.
    sleep(secs(20)).await;
    assert_eq!((store.held_keys().len(), locker.inspect().held().len()), (layers, layers));
    saving.open_for(1);
    sleep(ms(100)).await;
    store.held_keys().len()
}

#[tokio::test(start_paused = true)]
async fn keys_of_all_layers_are_free_as_soon_as_the_work_returns() {
    for layers in 1..=3 {
        let plain = async |locks, gate| Body::from_stream(answer(&locks, gate)).into_response();
        assert_eq!(busy_keys(layers, plain).await, 0);
        let sized = async |locks, gate| {
            ([("content-length", "99")], Body::from_stream(answer(&locks, gate))).into_response()
        };
        assert_eq!(busy_keys(layers, sized).await, 0);
        let late = async |locks, gate| {
            let thinking = stream::once(sleep(ms(100)).map(|()| Ok("thinking")));
            Body::from_stream(thinking.chain(answer(&locks, gate))).into_response()
        };
        assert_eq!(busy_keys(layers, late).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn work_sees_a_closed_channel_if_its_handler_fails_afterwards() {
    let fails = async |locks, gate| {
        let _unused = answer(&locks, gate);
        http::StatusCode::BAD_REQUEST.into_response()
    };
    assert_eq!(busy_keys(2, fails).await, 0);
}

#[tokio::test(start_paused = true)]
async fn run_to_end_on_the_response_restores_the_cut() {
    for layers in 1..=3 {
        let writes = async |locks, gate| {
            (Extension(OnDisconnect::RunToEnd), Body::from_stream(answer(&locks, gate))).into_response()
        };
        assert_eq!(busy_keys(layers, writes).await, layers);
    }
}

#[tokio::test(start_paused = true)]
async fn another_stream_of_a_handler_that_has_started_and_polled_such_work_is_cut() {
    for layers in 1..=3 {
        let other = async |locks, gate| {
            answer(&locks, gate).next().await;
            Body::from_stream(stream::pending::<Result<String, BoxError>>()).into_response()
        };
        assert_eq!(busy_keys(layers, other).await, layers);
    }
}

#[tokio::test(start_paused = true)]
async fn body_of_known_length_that_hangs_does_not_cut_the_work_beside_it() {
    let (store, saving) = (ScriptedStore::new(), Gate::new());
    let gate = saving.clone();
    let route: MethodRouter = post(async move |locks: HeldLocks| {
        let _unused: Text = locks.stream(async move |_| {
            sleep(secs(100)).await;
            gate.pass().await;
            Ok(())
        });
        ([("content-length", "99")], Body::from_stream(stream::pending::<Result<String, BoxError>>()))
    });
    let route = route.route_layer(LockLayer::new(locker(store, LockSettings::builder()), key("k")));
    drop::<Response>(route.oneshot(service::post("/")).await.unwrap());
    sleep(secs(101)).await;
    assert_eq!(saving.arrived(), 1);
}

#[tokio::test(start_paused = true)]
async fn step_that_times_out_inside_the_work_keeps_its_keys_busy_although_the_response_is_harmless() {
    let times_out = async |locks: HeldLocks, gate: Gate| {
        let own = locks.clone();
        let words: Text = locks.stream(async move |words| {
            words.closed().await;
            gate.pass().await;
            let _ = timeout(ms(1), own.run(pending::<()>())).await;
            Ok(())
        });
        (Extension(OnDisconnect::Stop), Body::from_stream(words)).into_response()
    };
    assert_eq!(busy_keys(2, times_out).await, 2);
}

#[tokio::test(start_paused = true)]
async fn layers_hold_their_locks_until_the_response_ends_after_its_work() {
    let store = ScriptedStore::new();
    let route: MethodRouter = post(async |locks: HeldLocks| {
        let words: Text = locks.stream(async |words| Ok(words.send("hello")?));
        Body::from_stream(words.chain(stream::once(sleep(secs(5)).map(|()| Ok("bye")))))
    });
    let route = route.route_layer(LockLayer::new(locker(store.clone(), LockSettings::builder()), key("k")));
    let response: Response = route.oneshot(service::post("/")).await.unwrap();
    let mut words = response.into_body().into_data_stream();
    assert_eq!(words.next().await.unwrap().unwrap(), "hello");
    assert!(timeout(secs(1), words.next()).await.is_err() && !store.is_free(&key("k")));
    assert_eq!((words.count().await, store.held_keys()), (1, vec![]));
}
