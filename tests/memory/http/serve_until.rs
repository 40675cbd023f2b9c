//! `Locker::serve_until` with a real axum server.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use bytes::Bytes;
use futures_util::stream;
use http::{Method, StatusCode};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, ms, secs, within};
use test_support::http::{HttpClient, Version};
use test_support::running::Running;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockLayer, LockSettings, Locker, MemoryStore, ShutdownReport};

struct Served {
    client: HttpClient,
    locker: Locker,
    store: MemoryStore,
    gate: Gate,
    signal: oneshot::Sender<()>,
    server: Running<std::io::Result<ShutdownReport>>,
}

async fn serve(limit: Duration) -> Served {
    let (store, gate) = (MemoryStore::new(), Gate::new());
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(60)));
    let handler = {
        let gate = gate.clone();
        async move || gate.pass().await
    };
    let endless = async || Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    let app = Router::new()
        .route("/locked", post(handler.clone()))
        .route("/stream", post(endless))
        .route_layer(LockLayer::new(locker.clone(), key("k")))
        .route("/free", post(handler));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = HttpClient::new(listener.local_addr().unwrap(), Version::H1);
    let ((signal, signalled), own) = (oneshot::channel(), locker.clone());
    let server = Running::start(async move {
        let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
        own.serve_until(signalled, limit, server).await
    });
    Served { client, locker, store, gate, signal, server }
}

#[tokio::test]
async fn idle_server_stops_on_the_signal_even_with_an_unlimited_drain_timeout() {
    let Served { signal, server, .. } = serve(Duration::MAX).await;
    drop(signal);
    assert_eq!(within("the end", secs(10), server.end()).await.unwrap().unfinished(), 0);
}

#[tokio::test]
async fn graceful_shutdown_answers_locked_unlocked_and_waiting_requests_with_200() {
    let Served { client, locker, gate, signal, server, .. } = serve(secs(300)).await;
    let shut_down = async {
        gate.until_started(2).await;
        eventually("a waiter", secs(20), async || locker.inspect().waiting().len() == 1).await;
        drop(signal);
        sleep(ms(200)).await;
        gate.open_for(3);
    };
    let (first, second, free, ()) =
        tokio::join!(client.post("/locked"), client.post("/locked"), client.post("/free"), shut_down);
    assert_eq!([first.status, second.status, free.status], [StatusCode::OK; 3]);
    assert_eq!(within("the end", secs(10), server.end()).await.unwrap().stopped(), 0);
}

#[tokio::test]
async fn open_post_stream_is_cut_off_at_the_drain_timeout_and_its_lock_is_left_to_expire() {
    let Served { client, store, signal, server, .. } = serve(secs(1)).await;
    let shut_down = async {
        eventually("the lock of the stream", secs(20), async || !store.is_empty()).await;
        let began = Instant::now();
        drop(signal);
        (server.end().await.unwrap(), began.elapsed())
    };
    let (answer, (report, took)) = tokio::join!(client.send(Method::POST, "/stream"), shut_down);
    assert!(answer.is_err() && took >= secs(1) && !store.is_empty(), "{answer:?} after {took:?}");
    assert_eq!((report.stopped(), report.unfinished()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn server_error_drains_the_locks_and_is_returned_to_the_caller() {
    let store = ScriptedStore::new();
    let (locker, key) = (locker(store.clone(), LockSettings::builder()), key("k"));
    let work = locker.with_lock(&key, |_| sleep(secs(5)));
    let served = async {
        let result =
            locker.serve_until(std::future::pending::<()>(), secs(20), async |_stop| Err("no port")).await;
        (result, store.is_free(&key))
    };
    let (worked, (result, is_free)) = tokio::join!(biased; work, served);
    assert!(worked.is_ok() && is_free);
    assert_eq!(result, Err("no port"));
}

#[tokio::test(start_paused = true)]
async fn server_that_never_stops_is_dropped_after_110_percent_of_the_drain_timeout() {
    let (locker, began) = (locker(ScriptedStore::new(), LockSettings::builder()), Instant::now());
    locker.serve_until(async {}, secs(20), |_stop| std::future::pending::<Result<(), ()>>()).await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 22);
}
