//! The body is read before the lock, within its limits.

use std::io;

use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use axum::{Router, routing::post};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Limited, StreamBody};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use test_support::service::connect;
use tokio::time::{Instant, sleep};
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_redis_lock::telemetry::names::REJECTIONS;
use tower_redis_lock::{FromFn, HeldLocks, LockKey, LockLayer, RequestBody};

use super::{User, json};

pub(super) const KIB: usize = 1024;
pub(super) const MIB: usize = 1024 * 1024;

pub(super) fn setup() -> (ScriptedStore, LockLayer<FromFn<Body>>) {
    let store = ScriptedStore::new();
    (store.clone(), LockLayer::from_fn(locker(store, quick()), async || key("k")))
}

pub(super) fn app(locks: LockLayer<FromFn<Body>>) -> Router {
    Router::new().route("/", post(async |body: Bytes| assert!(!body.is_empty())).route_layer(locks))
}

pub(super) fn status<B: Into<Body>>(app: &Router, body: B) -> impl Future<Output = u16> + use<B> {
    let response = app.clone().oneshot(Request::post("/").body(body.into()).unwrap());
    async { response.await.unwrap().status().as_u16() }
}

/// So many zeros, in frames of 64 KiB.
pub(super) fn frames(bytes: usize) -> impl Stream<Item = io::Result<Bytes>> {
    static FRAME: [u8; 64 * KIB] = [0; _];
    let sent = stream::iter((0..bytes).step_by(FRAME.len()));
    sent.map(move |sent| Ok(Bytes::from_static(&FRAME[..FRAME.len().min(bytes - sent)])))
}

fn setup_with_body() -> (ScriptedStore, LockLayer<FromFn<Body>>) {
    let store = ScriptedStore::new();
    (store.clone(), LockLayer::from_fn(locker(store, quick()), async |_: Bytes| key("k")))
}

/// Ten bytes each second, without a length.
pub(super) fn slow(seconds: usize) -> Body {
    Body::from_stream(stream::iter(0..seconds).then(|_| async {
        sleep(secs(1)).await;
        io::Result::Ok("0123456789")
    }))
}

#[tokio::test(start_paused = true)]
async fn slow_upload_holds_no_lock_and_gets_408_after_30_s() {
    let (recorded, (store, locks)) = (Recorded::start(), setup());
    let start = Instant::now();
    assert_eq!(status(&app(locks.clone()), slow(40)).await, 408);
    assert_eq!((start.elapsed(), store.commands()), (secs(30), 0));
    assert_eq!(status(&app(locks.body_timeout(secs(41))), slow(40)).await, 200);
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "408")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn body_above_the_limit_gets_413_and_the_rest_is_not_read() {
    let (recorded, (store, locks)) = (Recorded::start(), setup());
    let start = Instant::now();
    let logged = Logged::start();
    assert_eq!(status(&app(locks.body_limit(25)), slow(20)).await, 413);
    assert_eq!(logged.lines_with("25 bytes, the limit of body_limit").len(), 1);
    assert_eq!((start.elapsed(), store.commands()), (secs(3), 0));
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "413")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn body_at_the_configured_limit_gets_200_and_one_byte_more_gets_413() {
    let (store, locks) = setup_with_body();
    for (app, limit) in [
        (app(locks.clone()), 2 * MIB),
        (app(locks.clone().body_limit(3 * MIB)), 3 * MIB),
        (app(locks.clone()).layer(DefaultBodyLimit::max(3 * MIB)), 3 * MIB),
        (app(locks.clone()).layer(DefaultBodyLimit::max(10)), 10),
        (app(locks.max_buffered(4 * MIB)).layer(DefaultBodyLimit::disable()), 4 * MIB),
    ] {
        let commands = store.commands();
        assert_eq!(status(&app, vec![0; limit + 1]).await, 413, "{limit}");
        assert_eq!(store.commands(), commands);
        assert_eq!(status(&app, vec![0; limit]).await, 200, "{limit}");
    }
}

#[tokio::test(start_paused = true)]
async fn broken_request_body_gets_400_and_one_over_an_outer_layers_size_limit_gets_413() {
    let (store, locks) = setup();
    let broken = Body::from_stream(stream::iter([Ok("a"), Err(io::Error::other("reset"))]));
    assert_eq!(status(&app(locks.clone()), broken).await, 400);
    assert_eq!(status(&app(locks), Body::new(Limited::new(slow(2), 15))).await, 413);
    assert_eq!(store.commands(), 0);
}

#[tokio::test(start_paused = true)]
async fn body_of_an_anonymous_request_is_not_read() {
    let locker = locker(ScriptedStore::new(), quick());
    let with_body = LockLayer::from_fn(locker.clone(), async |_: User, _: Bytes| key("k"));
    for locks in [with_body, LockLayer::from_fn(locker, async |_: User| key("k"))] {
        assert_eq!(status(&app(locks), slow(40)).await, 401);
    }
}

#[tokio::test(start_paused = true)]
async fn body_is_not_buffered_if_read_body_if_is_false_or_the_method_is_not_locked() {
    let (_store, locks) = setup();
    for locks in [locks.clone().read_body_if(|_| false), locks.methods([])] {
        assert_eq!(status(&app(locks), slow(40)).await, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_beyond_max_buffered_get_503_unless_they_are_small() {
    let (store, locks) = setup_with_body();
    let app = app(locks.max_buffered(8 * MIB).max_wait(secs(5)));
    // Each round finds the memory free: after refusals, disconnects and successes.
    for end in [Some(409), None, Some(200), Some(409)] {
        let rival = store.rival_takes(&key("k"));
        let mut waiting: Vec<_> = (0..8).map(|_| Running::start(status(&app, vec![0; MIB]))).collect();
        sleep(ms(10)).await;
        assert_eq!(status(&app, vec![0; MIB]).await, 503);
        waiting.push(Running::start(status(&app, "small")));
        sleep(if end == Some(409) { secs(6) } else { ms(10) }).await;
        store.free_as(&key("k"), &rival);
        match end {
            Some(status) => assert_eq!(ends(waiting).await, [status; 9]),
            None => drop(waiting),
        }
        sleep(secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn non_axum_service_receives_the_request_body_and_trailers_unchanged() {
    let locks = LockLayer::from_body_fn(locker(ScriptedStore::new(), quick()), async |_, body| {
        LockKey::without_escaping(body)
    });
    let echo = locks.layer(service_fn(async |request: Request<RequestBody>| {
        assert_eq!(request.extensions().get::<HeldLocks>().unwrap()[0].key(), &key("ab"));
        Ok::<_, BoxError>(Response::new(request.into_body()))
    }));
    let trailers = HeaderMap::from_iter([("checksum".parse().unwrap(), 7.into())]);
    let frames = [Frame::data(Bytes::from("a")), Frame::data("b".into()), Frame::trailers(trailers.clone())];
    let request = Request::new(StreamBody::new(stream::iter(frames.map(io::Result::Ok))));
    let body = echo.clone().oneshot(request).await.unwrap().collect().await.unwrap();
    assert_eq!(body.trailers(), Some(&trailers));
    assert_eq!(body.to_bytes(), "ab");

    let (mut client, _tasks) = connect(echo).await;
    let response = client.send_request(json("/", "ab")).await.unwrap();
    assert_eq!(response.collect().await.unwrap().to_bytes(), "ab");
}

#[tokio::test(start_paused = true)]
async fn warning_for_a_413_response_names_the_exceeded_body_limit() {
    let locks = || setup_with_body().1;
    let inner = post(async |_: Bytes| ()).layer(DefaultBodyLimit::max(55_000_000)).route_layer(setup().1);
    let large = || Body::from(vec![0; 5 * MIB]);
    for (app, body, words) in [
        (Router::new().route("/", inner), large(), &["put DefaultBodyLimit outside", "read_body_if"][..]),
        (
            app(locks()).layer(DefaultBodyLimit::max(10)),
            large(),
            &["10 bytes, the limit of the DefaultBodyLimit"],
        ),
        (app(locks().max_buffered(MIB)), large(), &["1048576 bytes, the limit of max_buffered"]),
        (app(locks()), Body::new(Limited::new(slow(2), 15)), &["the limit of an outer layer"]),
    ] {
        let logged = Logged::start();
        assert_eq!(status(&app, body).await, 413);
        let line = logged.lines_with("WARN").concat();
        assert!(words.iter().all(|word| line.contains(word)) && !line.contains("body_limit"), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_refusals_log_one_line_for_each_distinct_cause() {
    let locks =
        LockLayer::from_fn(locker(ScriptedStore::new(), quick()), async |body: String| match &*body {
            "anonymous" => Err(http::StatusCode::UNAUTHORIZED),
            _ => Ok(body.split(',').map(LockKey::without_escaping).collect::<Vec<_>>()),
        });
    let (logged, app) = (Logged::start(), app(locks.max_keys(1).body_limit(100).body_timeout(secs(2))));
    for _ in 0..3 {
        let broken = Body::from_stream(stream::iter([Err::<Bytes, _>(io::Error::other("reset"))]));
        for body in ["".into(), "anonymous".into(), "a,b".into(), vec![0; 101].into(), slow(5), broken] {
            assert!(status(&app, body).await >= 400);
        }
    }
    for cause in
        ["key missing", "401 Unauthorized", "max_keys (1)", "body_limit", "body_timeout (2s)", "reset"]
    {
        assert_eq!(logged.lines_with(cause).len(), 1, "{cause}");
    }
    assert_eq!(logged.text().lines().count(), 6);
}
