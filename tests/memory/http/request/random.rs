//! Random clients and a random store. A handler must run with its lock, unless the store is unusable and the layer
//! proceeds without one.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use fastrand::Rng;
use futures_util::stream;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::{Running, ends};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep, timeout};
use tower::Layer;
use tower_http::normalize_path::NormalizePathLayer;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{
    HeldLock, HoldUntil, LockLayer, OnDisconnect, OnStoreError, ReleaseMode, RouteKey, Unguarded,
};

const SEEDS: u64 = 150;
const REQUESTS: usize = 40;
const SPAN: Duration = secs(12);

/// The running handlers of each order, and the violations that were found.
#[derive(Clone)]
struct Orders {
    store: ScriptedStore,
    may_proceed: bool,
    is_body_locked: bool,
    inside: Arc<Mutex<HashMap<u64, usize>>>,
    runs: Arc<Mutex<usize>>,
    violations: Arc<Mutex<Vec<String>>>,
}

/// Counts a handler that runs with the lock of an order.
struct Inside(Orders, u64);

impl Inside {
    fn enter(orders: &Orders, id: u64) -> Self {
        let mut inside = orders.inside.lock();
        let handlers = inside.entry(id).or_default();
        *handlers += 1;
        if *handlers > 1 {
            orders.violations.lock().push(format!("{handlers} handlers for order {id}"));
        }
        Self(orders.clone(), id)
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        *self.0.inside.lock().get_mut(&self.1).unwrap() -= 1;
    }
}

async fn work(
    State(orders): State<Orders>,
    Path(id): Path<u64>,
    Extension(started): Extension<Instant>,
    lock: Option<HeldLock>,
    unguarded: Option<Extension<Unguarded>>,
) -> Response {
    *orders.runs.lock() += 1;
    let is_legal = lock.is_some() || unguarded.is_some() && orders.may_proceed;
    if !is_legal || lock.is_none() && orders.store.has_answered_since(started) {
        orders.violations.lock().push(format!("order {id} without a lock, started at {started:?}"));
    }
    let inside = lock.map(|_| Inside::enter(&orders, id));
    sleep(ms(fastrand::u64(0..800))).await;
    if !orders.is_body_locked || fastrand::bool() {
        return "done".into_response();
    }
    let chunks = stream::unfold((inside, 0), |(inside, chunk)| async move {
        sleep(ms(fastrand::u64(0..300))).await;
        (chunk < 3).then(|| (Ok::<_, Infallible>(Bytes::from_static(b"chunk")), (inside, chunk + 1)))
    });
    Body::from_stream(chunks).into_response()
}

fn app(rng: &mut Rng, store: &ScriptedStore) -> (Router, Orders) {
    let orders = Orders {
        store: store.clone(),
        may_proceed: rng.bool(),
        is_body_locked: rng.bool(),
        inside: Arc::default(),
        runs: Arc::default(),
        violations: Arc::default(),
    };
    let settings = quick().max_wait(ms(rng.u64(0..1500)));
    let per_order = RouteKey::new("order:{id}").unwrap().typed::<u64>("id").unwrap();
    let layer = LockLayer::new(locker(store.clone(), settings), per_order)
        .on_store_error(if orders.may_proceed { OnStoreError::Proceed } else { OnStoreError::Reject })
        .hold_until(if orders.is_body_locked { HoldUntil::BodyEnd } else { HoldUntil::ResponseHead })
        .release(if rng.bool() { ReleaseMode::BeforeResponse } else { ReleaseMode::Background })
        .on_disconnect(if rng.bool() { OnDisconnect::Stop } else { OnDisconnect::RunToEnd });
    let methods = get(work).post(work).put(work);
    let routes = match rng.u8(0..3) {
        0 => Router::new().route("/orders/{id}", methods.route_layer(layer)),
        1 => Router::new().route("/orders/{id}", methods).route_layer(layer),
        _ => Router::new().route("/orders/{id}", methods).layer(layer),
    };
    let routes = routes.with_state(orders.clone());
    let app = Router::new()
        .nest("/v1", routes.clone())
        .nest_service("/trim", NormalizePathLayer::trim_trailing_slash().layer(routes.clone()))
        .merge(routes)
        .layer(from_fn(async |mut request: Request, next: Next| {
            request.extensions_mut().insert(Instant::now());
            next.run(request).await
        }));
    (app, orders)
}

/// Injects random faults into the store, and removes them at the end.
async fn inject_faults(mut rng: Rng, store: ScriptedStore) {
    let kinds =
        [StoreErrorKind::Connect, StoreErrorKind::Timeout, StoreErrorKind::Busy, StoreErrorKind::WrongType];
    let ops = [Op::Acquire, Op::Release, Op::Renew, Op::HandOver, Op::CleanUp];
    let end = Instant::now() + SPAN;
    while Instant::now() < end {
        let act = match rng.u8(0..8) {
            0 => Act::Fail(kinds[rng.usize(..kinds.len())]),
            1 => Act::LoseReply,
            2 => Act::Hang,
            3 => Act::Slow(ms(rng.u64(1..900))),
            4 => Act::LateReply(ms(rng.u64(1..900))),
            _ => Act::Do,
        };
        let one = ops[rng.usize(..ops.len())];
        match rng.u8(0..4) {
            0 => ops.iter().for_each(|&op| store.always(op, act)),
            1 => store.always(one, act),
            _ => store.next(one, [act]),
        }
        sleep(ms(rng.u64(50..1500))).await;
    }
    for op in ops {
        store.always(op, Act::Do);
    }
}

fn request(rng: &mut Rng) -> http::Request<Body> {
    let id = rng.u8(1..4);
    let id = match rng.u8(0..5) {
        0 => format!("0{id}"),
        1 => format!("+{id}"),
        2 => format!("%3{id}"),
        3 => format!("{id}?x={id}"),
        _ => id.to_string(),
    };
    let path = match rng.u8(0..8) {
        0 => format!("/v1/orders/{id}"),
        1 => format!("/trim/orders/{id}"),
        2 if !id.contains('?') => format!("/trim/orders/{id}/"),
        3 => format!("//orders/{id}"),
        _ => format!("/orders/{id}"),
    };
    let methods = ["GET", "POST", "PUT", "HEAD", "OPTIONS", "DELETE", "ABC123"];
    let mut request = http::Request::builder().method(methods[rng.usize(..methods.len())]).uri(path);
    if rng.u8(0..3) == 0 {
        let timeouts = ["0n", "1n", "20m", "300m", "1S", "x", "99999999H"];
        request = request.header("grpc-timeout", timeouts[rng.usize(..timeouts.len())]);
    }
    if rng.u8(0..8) == 0 {
        request = request.header("content-type", "application/grpc");
    }
    request.header("host", "shop").body(Body::empty()).unwrap()
}

/// Sends one request at a random time, and may cancel it at another one.
async fn client(mut rng: Rng, app: Router) {
    sleep(ms(rng.u64(0..10_000))).await;
    let (ours, theirs) = tokio::io::duplex(4096);
    let server = async move {
        let server = auto::Builder::new(TokioExecutor::new());
        let _broken_off = server.serve_connection(TokioIo::new(theirs), TowerToHyperService::new(app)).await;
    };
    let _server = Running::start(server);
    let patience = if rng.bool() { ms(rng.u64(0..1500)) } else { secs(60) };
    let request = request(&mut rng);
    let _given_up = match rng.u8(0..3) {
        0 => timeout(patience, half_closed(ours, request)).await,
        1 => timeout(patience, http1(ours, request)).await,
        _ => timeout(patience, http2(ours, request)).await,
    };
}

async fn http1(stream: DuplexStream, request: http::Request<Body>) {
    let (mut client, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    let _connection = Running::start(connection);
    if let Ok(response) = client.send_request(request).await {
        let _broken_off = response.into_body().collect().await;
    }
}

async fn http2(stream: DuplexStream, request: http::Request<Body>) {
    let executor = TokioExecutor::new();
    let handshake = hyper::client::conn::http2::handshake(executor, TokioIo::new(stream));
    let (mut client, connection) = handshake.await.unwrap();
    let _connection = Running::start(connection);
    if let Ok(response) = client.send_request(request).await {
        let _broken_off = response.into_body().collect().await;
    }
}

/// Closes the sending side after the request.
async fn half_closed(mut stream: DuplexStream, request: http::Request<Body>) {
    let head = format!("{} {} HTTP/1.1\r\nhost: shop\r\n\r\n", request.method(), request.uri());
    stream.write_all(head.as_bytes()).await.unwrap();
    let _reset = stream.shutdown().await;
    let _reset = stream.read_to_end(&mut Vec::new()).await;
}

#[tokio::test(start_paused = true)]
async fn random_requests_with_random_store_faults_never_run_without_their_lock() {
    let mut runs = 0;
    for seed in 0..SEEDS {
        let mut rng = Rng::with_seed(seed);
        fastrand::seed(seed);
        let store = ScriptedStore::new();
        let (app, orders) = app(&mut rng, &store);
        let faults = Running::start(inject_faults(rng.fork(), store.clone()));
        let clients = (0..REQUESTS).map(|_| Running::start(client(rng.fork(), app.clone()))).collect();
        ends(clients).await;
        faults.end().await;
        eventually("all locks to be free", secs(120), async || store.memory().is_empty()).await;
        let violations = orders.violations.lock();
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
        runs += *orders.runs.lock();
    }
    assert!(runs > 1000, "{runs} handlers ran");
}
