//! Streams whose frames are ready when the handler returns.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::{Router, routing};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick, ready};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{by_path, post};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::{HeldLock, LockLayer, LostReason};

use super::{is_locked, next, respond, sent_body, trailers, waits};

fn numbers(count: usize) -> Body {
    Body::from_stream(stream::iter(0..count).map(|number| Ok::<_, Infallible>(format!("{number},"))))
}

/// A second small write would wait for the client's delayed ACK.
#[tokio::test]
async fn hyper_sends_a_stream_of_up_to_15_ready_parts_in_one_write() {
    for count in [2, 10, 15] {
        let store = ScriptedStore::new();
        store.always(Op::Release, Act::Slow(ms(100)));
        let locks = LockLayer::new(locker(store, quick().ttl(secs(60))), by_path);
        let app = Router::new().route("/k", routing::get(async move || numbers(count)).route_layer(locks));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let _server = Running::start(axum::serve(listener, app).into_future());
        client.write_all(b"GET /k HTTP/1.1\r\nhost: shop\r\n\r\n").await.unwrap();
        let mut first_read = Vec::with_capacity(4096);
        client.read_buf(&mut first_read).await.unwrap();
        let text = String::from_utf8(first_read).unwrap();
        assert!(text.ends_with(&format!("{},\r\n0\r\n\r\n", count - 1)), "{text:?}");
    }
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
