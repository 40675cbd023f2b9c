//! Streams whose frames are ready when the handler returns.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::{Router, routing};
use bytes::{BufMut, Bytes};
use futures_util::{FutureExt, StreamExt, stream};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick, ready};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{by_path, post, send};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use tonic::codec::{EncodeBody, EncodeBuf, Encoder};
use tower::ServiceExt;
use tower_http::timeout::TimeoutLayer;
use tower_redis_lock::{HeldLock, LockLayer, Locker, LostReason, MemoryStore};

use super::{is_locked, next, respond, respond_through, sent_body, trailers, waits};

fn numbers(count: usize) -> Body {
    Body::from_stream(stream::iter(0..count).map(|number| Ok::<_, Infallible>(format!("{number},"))))
}

/// A second small write would wait for the client's delayed ACK. The clock is paused, so that a busy
/// machine cannot use up the time for reading ahead.
#[tokio::test(start_paused = true)]
async fn hyper_sends_a_stream_of_up_to_15_ready_parts_in_one_write() {
    for count in [2, 10, 15] {
        let store = ScriptedStore::new();
        store.always(Op::Release, Act::Slow(ms(100)));
        let locks = LockLayer::new(locker(store, quick().ttl(secs(60))), by_path);
        let app = Router::new().route("/k", routing::get(async move || numbers(count)).route_layer(locks));
        let (mut client, server) = tokio::io::duplex(4096);
        let connection = hyper::server::conn::http1::Builder::new()
            .serve_connection(TokioIo::new(server), TowerToHyperService::new(app));
        let _server = Running::start(connection);
        client.write_all(b"GET /k HTTP/1.1\r\nhost: shop\r\n\r\n").await.unwrap();
        let mut first_read = Vec::with_capacity(4096);
        client.read_buf(&mut first_read).await.unwrap();
        let text = String::from_utf8(first_read).unwrap();
        assert!(text.ends_with(&format!("{},\r\n0\r\n\r\n", count - 1)), "{text:?}");
    }
}

/// A stream whose parts take these times without an `await`, and the number of parts computed so far.
fn computed(millis: Vec<u64>, compute: fn(Duration)) -> (Body, Arc<AtomicUsize>) {
    let polled = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&polled);
    let parts = stream::iter(millis).map(move |millis| {
        compute(ms(millis));
        Ok::<_, Infallible>(format!("{},", counter.fetch_add(1, Ordering::Relaxed)))
    });
    (Body::from_stream(parts), polled)
}

/// `advance` moves the paused clock in its first poll.
fn block_in_paused_time(duration: Duration) {
    tokio::time::advance(duration).now_or_never();
}

#[tokio::test(start_paused = true)]
async fn reading_ahead_stops_after_5_ms_and_the_rest_of_the_stream_follows_under_the_lock() {
    for (millis, read_ahead) in [
        (vec![100; 10], 2),
        (vec![100, 0, 0, 0], 2),
        (vec![0, 0, 100, 100, 100], 3),
        (vec![0, 0, 0, 0, 100, 100], 5),
        (vec![1; 10], 5),
    ] {
        let (store, (body, polled)) = (ScriptedStore::new(), computed(millis.clone(), block_in_paused_time));
        let body = respond(&store, quick(), body).await.into_body();
        assert_eq!((polled.load(Ordering::Relaxed), is_locked(&store)), (read_ahead, true), "{millis:?}");
        let expected: String = (0..millis.len()).map(|part| format!("{part},")).collect();
        assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
        assert!(!is_locked(&store));
    }
}

#[tokio::test]
async fn slow_stream_is_read_ahead_for_two_parts_on_the_system_clock() {
    let locks = LockLayer::new(Locker::new(MemoryStore::new(), "p:").unwrap(), by_path);
    let (body, polled) = computed(vec![10; 10], std::thread::sleep);
    let _response = respond_through(locks, body).await;
    assert_eq!(polled.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn stream_of_ten_parts_of_100_ms_gets_200_behind_a_timeout_of_500_ms() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Slow(ms(1))); // like Redis, which does not answer within the poll
    let route = routing::post(async || computed(vec![100; 10], block_in_paused_time).0)
        .route_layer(LockLayer::new(locker(store, quick()), by_path))
        .route_layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, ms(500)));
    let answer = send(&Router::new().route("/k", route), post("/k")).await;
    assert_eq!((answer.status.as_u16(), &*answer.text), (200, "0,1,2,3,4,5,6,7,8,9,"));
}

#[tokio::test(start_paused = true)]
async fn ready_frames_and_trailers_keep_their_order_and_the_size_hint() {
    for count in 0..40 {
        tokio::task::yield_now().await; // refills tokio's budget, without which a channel is not ready
        let (store, (sender, mut body)) = (ScriptedStore::new(), sent_body());
        let parts: Vec<_> = ["a", "b", "c"].into_iter().cycle().take(count).collect();
        body.size = Some(count as u64);
        parts.iter().for_each(|part| sender.data(part));
        sender.trailers();
        let mut body = respond(&store, quick(), body).await.into_body();
        assert_eq!(is_locked(&store), count > 15, "{count} parts");
        for (index, part) in parts.iter().enumerate() {
            assert_eq!(http_body::Body::size_hint(&body).exact(), Some((count - index) as u64));
            assert!(!http_body::Body::is_end_stream(&body));
            assert_eq!(next(&mut body).await, *part);
        }
        assert!(!is_locked(&store), "the client has all bytes of the content length");
        assert_eq!(next(&mut body).await, format!("{:?}", trailers()));
        assert!(body.frame().await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn stream_that_pauses_after_five_parts_is_sent_without_delay_and_keeps_its_lock() {
    let (store, (sender, body), started) = (ScriptedStore::new(), sent_body(), Instant::now());
    let parts = ["a", "b", "c", "d", "e"];
    parts.iter().for_each(|part| sender.data(part));
    let mut body = respond(&store, quick(), body).await.into_body();
    for part in parts {
        assert_eq!(next(&mut body).await, part);
    }
    assert!(waits(&mut body) && is_locked(&store) && started.elapsed().is_zero());
}

#[tokio::test(start_paused = true)]
async fn endless_stream_is_read_ahead_for_at_most_16_frames_or_about_400_kib() {
    for (bytes, frames) in [(0, 16), (1, 16), (100 * 1024, 4), (1024 * 1024, 2)] {
        let (store, polled) = (ScriptedStore::new(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&polled);
        let parts = stream::repeat(Bytes::from(vec![0; bytes])).map(move |part| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok::<_, Infallible>(part)
        });
        let _response = respond(&store, quick(), Body::from_stream(parts)).await;
        assert_eq!((polled.load(Ordering::Relaxed), is_locked(&store)), (frames, true), "{bytes} bytes each");
    }
}

#[tokio::test(start_paused = true)]
async fn frames_that_were_read_ahead_are_not_sent_after_a_loss() {
    let store = ScriptedStore::new();
    let mut body = respond(&store, quick(), numbers(100)).await.into_body();
    assert_eq!(next(&mut body).await, "0,");
    store.delete(&key("/k"));
    sleep(secs(2)).await;
    assert_eq!(body.frame().await.unwrap().unwrap_err().downcast_ref(), Some(&LostReason::Deleted));
    assert!(body.frame().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn stream_that_loses_its_lock_during_its_fourth_ready_part_is_not_polled_again() {
    let (store, polled) = (ScriptedStore::new(), Arc::new(AtomicUsize::new(0)));
    let locks = LockLayer::new(locker(store.clone(), quick()), by_path);
    let counter = Arc::clone(&polled);
    let handler = async move |lock: HeldLock| {
        Body::from_stream(stream::iter(1..=10).map(move |number| {
            counter.store(number, Ordering::Relaxed);
            if number == 4 {
                store.delete(&key("/k"));
                ready(lock.fencing_token()).unwrap_err();
            }
            Ok::<_, Infallible>("part")
        }))
    };
    let app = Router::new().route("/k", routing::post(handler).route_layer(locks));
    app.oneshot(post("/k")).await.unwrap().into_body().collect().await.unwrap_err();
    assert_eq!(polled.load(Ordering::Relaxed), 4);
}

struct OneByte;

impl Encoder for OneByte {
    type Item = u8;
    type Error = tonic::Status;

    fn encode(&mut self, byte: u8, buffer: &mut EncodeBuf<'_>) -> Result<(), tonic::Status> {
        buffer.put_u8(byte);
        Ok(())
    }
}

/// The limit and the remedy in the documentation of `LockedBody`.
#[tokio::test(start_paused = true)]
async fn ten_tonic_messages_of_100_ms_delay_the_response_by_a_second_unless_the_stream_sleeps() {
    for (sleeps, delay) in [(false, secs(1)), (true, Duration::ZERO)] {
        let messages = stream::iter(0..10).then(move |message| async move {
            if sleeps {
                sleep(ms(1)).await;
            }
            block_in_paused_time(ms(100));
            Ok(message)
        });
        let body = Body::new(EncodeBody::new_server(OneByte, messages, None, Default::default(), None));
        let start = Instant::now();
        let _response = respond(&ScriptedStore::new(), quick(), body).await;
        assert_eq!(start.elapsed(), delay);
    }
}
