//! The body of a refused request is read to its end, within limits.

use std::pin::pin;

use futures_util::FutureExt;
use http::{StatusCode, Version};
use test_support::doubles::scripted_store::{Act, Op};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{HeaderKey, HeldLock, LockKey, Locker, OnDisconnect, OnStoreError};

use super::*;

fn free() -> Locker {
    locker(ScriptedStore::new(), quick())
}

fn held() -> Locker {
    locker(busy().0, quick())
}

fn down() -> LockLayer {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    LockLayer::new(locker(store, quick()), key("k"))
}

/// Applications that refuse a request without asking for its body, each with its status.
async fn early_refusals() -> Vec<(Router, u16)> {
    let drained = free();
    drained.drain(secs(1)).await;
    let needs_lock = Router::new().route("/", post(async |_: HeldLock, _: Bytes| ()));
    let outer = LockLayer::new(free(), key("outer")).on_disconnect(OnDisconnect::RunToEnd);
    vec![
        (app().layer(busy().1), 409),
        (app().layer(busy().1.max_wait(secs(1))), 409),
        (app().layer(busy().1).layer(outer), 409),
        (app().layer(busy().1.at_most(1.try_into().unwrap())), 429),
        (app().layer(busy().1.reject_with(|_, _| StatusCode::LOCKED)), 423),
        (app().layer(down()), 503),
        (needs_lock.layer(down().on_store_error(OnStoreError::Proceed)), 503),
        (app().layer(LockLayer::new(drained, key("k"))), 503),
        (
            app().layer(LockLayer::new(
                free(),
                HeaderKey::new("x-missing", "k:{id}").unwrap().typed::<String>(),
            )),
            400,
        ),
        (app().layer(LockLayer::from_fn(free(), async || Err::<LockKey, _>(StatusCode::FORBIDDEN))), 403),
        (app().layer(LockLayer::from_fn(free(), async || [key("a"), key("b")]).max_keys(1)), 400),
        (app().layer(LockLayer::from_fn(held(), async || key("k")).read_body_if(|_| false)), 409),
    ]
}

#[tokio::test(start_paused = true)]
async fn request_body_is_read_to_its_end_for_every_kind_of_refusal() {
    let of_head = |locker| LockLayer::from_fn(locker, async || key("k"));
    let mut refusals = early_refusals().await;
    refusals.extend([
        (app().layer(of_head(free())), 413),
        (app().layer(of_head(free()).max_buffered(KIB)), 413),
        (app().layer(of_head(held()).max_buffered(KIB)), 409),
        (app().layer(LockLayer::from_body_fn(free(), async |_, _| key("k"))), 413),
    ]);
    for (row, (app, expected)) in refusals.into_iter().enumerate() {
        let uploads = Uploads::default();
        assert_eq!(status(&app, upload(uploads.body(6 * MIB))).await, expected, "row {row}");
        sleep(ms(1)).await;
        assert_eq!((uploads.bytes_read(), uploads.open()), (6 * MIB, 0), "row {row}");
    }
}

#[tokio::test(start_paused = true)]
async fn body_of_a_client_that_expects_100_continue_is_discarded_only_after_the_response() {
    for (row, (app, expected)) in early_refusals().await.into_iter().enumerate() {
        let uploads = Uploads::default();
        let request = Request::post("/").header("expect", "100-continue").body(uploads.body(MIB));
        let response = app.oneshot(request.unwrap()).await.unwrap();
        sleep(ms(200)).await;
        assert_eq!((response.status().as_u16(), uploads.bytes_read()), (expected, 0), "row {row}");
        assert_eq!(response.headers()["connection"], "close", "row {row}");
        drop(response);
        sleep(ms(1)).await;
        assert_eq!((uploads.bytes_read(), uploads.open()), (MIB, 0), "row {row}");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_that_does_not_fit_into_max_buffered_is_discarded() {
    let locks = LockLayer::from_fn(held(), async |_: Bytes| key("k")).max_buffered(MIB).max_wait(secs(9));
    let (uploads, app) = (Uploads::default(), app().layer(locks));
    let _waiting = Running::start(status(&app, upload(vec![0; MIB].into())));
    sleep(ms(1)).await;
    assert_eq!(status(&app, upload(uploads.body(MIB))).await, 503);
    sleep(ms(1)).await;
    assert_eq!(uploads.bytes_read(), MIB);
}

#[tokio::test(start_paused = true)]
async fn unread_request_body_is_discarded_if_the_handler_loses_its_lock() {
    for policy in [OnDisconnect::Stop, OnDisconnect::RunToEnd] {
        let locks = LockLayer::new(locker(ScriptedStore::new(), quick().max_hold(secs(5))), key("k"));
        let slow = Router::new().route("/", post(async |_body: Body| sleep(secs(60)).await));
        let uploads = Uploads::default();
        assert_eq!(status(&slow.layer(locks.on_disconnect(policy)), upload(uploads.body(MIB))).await, 500);
        sleep(ms(1)).await;
        assert_eq!(uploads.bytes_read(), MIB, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_get_409_immediately_and_at_most_1024_stay_open_for_2_s() {
    let (uploads, app) = (Uploads::default(), app().layer(busy().1));
    for _round in 0..2 {
        let start = Instant::now();
        for _ in 0..1030 {
            assert_eq!(status(&app, upload(uploads.stalled())).await, 409);
        }
        assert_eq!(start.elapsed(), ms(0));
        sleep(ms(1990)).await;
        assert_eq!(uploads.open(), 1024);
        sleep(ms(20)).await;
        assert_eq!(uploads.open(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn body_of_unknown_length_is_dropped_after_8_mib_even_if_its_frames_are_empty() {
    let (uploads, app) = (Uploads::default(), app().layer(busy().1));
    for body in [uploads.body(usize::MAX), uploads.of(stream::repeat(Bytes::new()))] {
        assert_eq!(status(&app, upload(body)).await, 409);
    }
    sleep(ms(1)).await;
    assert_eq!((uploads.bytes_read(), uploads.open()), (8 * MIB, 0));
}

/// An outer layer can hide the size hint, or decompress a body without removing the header.
#[tokio::test(start_paused = true)]
async fn endless_body_is_dropped_after_64_mib_only_if_it_declares_a_large_length() {
    for (declared, expected) in [(100 * MIB, 64 * MIB), (71_000, 8 * MIB)] {
        let uploads = Uploads::default();
        let request = Request::post("/").header("content-length", declared).body(uploads.body(usize::MAX));
        assert_eq!(status(&app().layer(busy().1.max_wait(secs(1))), request.unwrap()).await, 409);
        sleep(ms(1)).await;
        assert_eq!((uploads.bytes_read(), uploads.open()), (expected, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_a_stalled_body_and_drops_it_after_250_ms() {
    let (uploads, locker, start) = (Uploads::default(), held(), Instant::now());
    let app = app().layer(LockLayer::new(locker.clone(), key("k")));
    assert_eq!(status(&app, upload(uploads.stalled())).await, 409);
    locker.drain(secs(9)).await;
    assert_eq!((start.elapsed(), uploads.open()), (ms(0), 1));
    sleep(ms(260)).await;
    assert_eq!(uploads.open(), 0);
}

#[tokio::test(start_paused = true)]
async fn stream_of_a_refused_grpc_call_is_dropped_immediately() {
    let uploads = Uploads::default();
    let call = Request::post("/").version(Version::HTTP_2).header("content-type", "application/grpc");
    let response = app().layer(busy().1).oneshot(call.body(uploads.stalled()).unwrap()).await.unwrap();
    assert_eq!(response.headers()["grpc-status"], "10");
    assert_eq!(uploads.open(), 0);
}

#[test]
fn request_refused_outside_a_tokio_runtime_has_its_body_dropped() {
    let locker = Locker::new(ScriptedStore::new(), "p:").unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(locker.drain(secs(9)));
    let uploads = Uploads::default();
    let mut refusal = pin!(status(&app().layer(LockLayer::new(locker, key("k"))), upload(uploads.body(MIB))));
    assert_eq!((0..10).find_map(|_| refusal.as_mut().now_or_never()), Some(503));
    assert_eq!((uploads.bytes_read(), uploads.open()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn body_of_a_client_that_expects_100_continue_is_dropped_unread_if_the_response_is_delayed() {
    let uploads = Uploads::default();
    let request = Request::post("/").header("expect", "100-continue").body(uploads.body(MIB));
    let _unsent = app().layer(busy().1).oneshot(request.unwrap()).await.unwrap();
    sleep(secs(5)).await;
    assert_eq!((uploads.bytes_read(), uploads.open()), (0, 0));
}
