//! A body that the key function does not take, and that does not fit into memory.

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Path, Request};
use axum::{Router, http::StatusCode, routing::post};
use futures_util::{StreamExt, stream};
use http_body::Body as _;
use http_body_util::BodyExt;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::telemetry::names::REJECTIONS;
use tower_redis_lock::{HeldLock, LockLayer, lock_key};

use super::User;
use super::uploads::{KIB, MIB, app, frames, setup, slow, status};

#[tokio::test(start_paused = true)]
async fn three_concurrent_45_mib_uploads_get_200_with_a_body_limit_of_50_mib() {
    async fn count(_lock: HeldLock, request: Request) -> StatusCode {
        let lengths = request.into_body().into_data_stream().map(|bytes| bytes.unwrap().len());
        assert_eq!(lengths.fold(0, async |sum, length| sum + length).await, 45 * MIB);
        StatusCode::OK
    }
    let per_album = async |_: User, Path(id): Path<u64>| lock_key!("album", id);
    let locks = LockLayer::from_fn(locker(ScriptedStore::new(), quick()), per_album);
    let app =
        Router::new().route("/{id}", post(count).route_layer(locks)).layer(DefaultBodyLimit::max(50 * MIB));
    let upload = async |path| {
        let paced = frames(45 * MIB).then(|frame| async {
            sleep(ms(1)).await;
            frame
        });
        let request = Request::post(path).header("authorization", "acme").body(Body::from_stream(paced));
        app.clone().oneshot(request.unwrap()).await.unwrap().status().as_u16()
    };
    assert_eq!(tokio::join!(upload("/1"), upload("/2"), upload("/3")), (200, 200, 200));
}

#[tokio::test(start_paused = true)]
async fn slow_handler_receives_the_whole_request_body_in_order_and_its_length() {
    let echo = async |body: Body| {
        let length = body.size_hint().exact();
        sleep(secs(60)).await;
        format!("{length:?} {:?}", body.collect().await.unwrap().to_bytes())
    };
    let app = Router::new().route("/", post(echo).route_layer(setup().1.max_buffered(15)));
    let text = "0123456789".repeat(4);
    for (body, length) in [(slow(4), None), (Body::from(text.clone()), Some(40))] {
        let response = app.clone().oneshot(Request::post("/").body(body).unwrap()).await.unwrap();
        assert_eq!(response.collect().await.unwrap().to_bytes(), format!("{length:?} b{text:?}"));
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_or_slow_streamed_upload_gets_413_or_408_and_releases_the_lock() {
    let (recorded, (store, locks)) = (Recorded::start(), setup());
    let locks = locks.max_buffered(15).body_limit(100 * KIB);
    let logged = Logged::start();
    let stalled = Body::from_stream(frames(KIB).chain(stream::pending()));
    let too_long = Body::from_stream(frames(100 * KIB + 1));
    for (body, expected, seconds) in [(too_long, 413, 0), (slow(40), 408, 30), (stalled, 408, 30)] {
        let start = Instant::now();
        assert_eq!(status(&app(locks.clone()), body).await, expected);
        assert_eq!(start.elapsed().as_secs(), seconds);
        assert!(store.is_free(&key("k")));
    }
    assert_eq!(recorded.sum(REJECTIONS, &[]), 3.0);
    assert_eq!(logged.lines_with("102400 bytes, the limit of body_limit").len(), 1);
    assert!(!logged.lines_with("body_timeout (30s)").is_empty());
}
