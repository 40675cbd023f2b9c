//! The body of a waiting request is buffered within limits, and its handler sees no difference.

use axum::extract::DefaultBodyLimit;
use http::{HeaderMap, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, Limited, StreamBody};
use test_support::doubles::scripted_store::{Act, Op};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower::{BoxError, Layer, service_fn};
use tower_http::timeout::RequestBodyTimeoutLayer;
use tower_redis_lock::RequestBody;

use super::*;

async fn release_rival(store: &ScriptedStore) {
    let holder = locker(store.clone(), quick()).holder(&key("k")).await.unwrap().unwrap();
    store.free_as(&key("k"), holder.token().unwrap());
}

/// Returns the body that the handler gets after its request has waited for a second.
async fn after_wait<B>(body: B) -> B
where
    B: tower_redis_lock::CheckableBody,
{
    let (store, locks) = busy();
    let (sender, receiver) = std::sync::mpsc::channel();
    let service = locks.max_wait(secs(9)).layer(service_fn(move |request: Request<B>| {
        sender.send(request.into_body()).unwrap();
        async { Ok::<_, BoxError>(Response::new(Body::empty())) }
    }));
    let (response, ()) = tokio::join!(service.oneshot(Request::new(body)), async {
        sleep(secs(1)).await;
        release_rival(&store).await;
    });
    assert_eq!(response.unwrap().status(), 200);
    receiver.try_recv().unwrap()
}

/// All that a handler can observe of a body.
async fn observe(mut body: Body) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        let before = (body.size_hint(), body.is_end_stream());
        let Some(frame) = body.frame().await else { return seen };
        seen.push(format!("{before:?} {frame:?}"));
    }
}

/// Data, trailers and errors at random times. Panics if it is polled after its end.
fn random_body(seed: u64) -> Body {
    Body::new(StreamBody::new(stream::unfold(fastrand::Rng::with_seed(seed), async |mut random| {
        sleep(ms(random.u64(..400))).await;
        let frame = match random.u8(..12) {
            0 | 1 => return None,
            2 => Err(io::Error::other("reset")),
            3 => Ok(Frame::trailers(HeaderMap::from_iter([("sum".parse().unwrap(), 7.into())]))),
            _ => Ok(Frame::data(Bytes::from(vec![random.u8(..); random.usize(..5)]))),
        };
        Some((frame, random))
    })))
}

#[tokio::test(start_paused = true)]
async fn request_body_reaches_the_handler_unchanged_after_waiting_for_the_lock() {
    for seed in 0..200 {
        let waited = after_wait(random_body(seed)).await;
        assert_eq!(observe(waited).await, observe(random_body(seed)).await, "seed {seed}");
    }
    let sized = || Body::from("a".repeat(100 * KIB));
    assert_eq!(observe(after_wait(sized()).await).await, observe(sized()).await);
}

#[tokio::test(start_paused = true)]
async fn waiting_request_buffers_8_mib_of_a_20_mib_body_and_the_handler_receives_all_of_it() {
    let uploads = Uploads::default();
    let body = after_wait(RequestBody::new(uploads.body(20 * MIB))).await;
    assert!((7 * MIB..=8 * MIB).contains(&uploads.bytes_read()), "{}", uploads.bytes_read());
    assert_eq!(body.collect().await.unwrap().to_bytes().len(), 20 * MIB);
}

#[tokio::test(start_paused = true)]
async fn read_ahead_copies_tiny_frames_and_counts_their_overhead_toward_its_limit() {
    let (uploads, buffer) = (Uploads::default(), Bytes::from(vec![0; MIB]));
    let _body = after_wait(uploads.of(stream::iter([buffer.slice(..1)]).chain(stream::pending()))).await;
    assert!(buffer.is_unique());
    let _body = after_wait(uploads.of(stream::repeat(Bytes::from("a")))).await;
    assert!((50_000..100_000).contains(&uploads.bytes_read()), "{}", uploads.bytes_read());
}

#[tokio::test(start_paused = true)]
async fn body_over_an_outer_layers_size_limit_still_gets_413_after_waiting_for_the_lock() {
    let body = after_wait(Body::new(Limited::new(Uploads::default().body(MIB), 100 * KIB))).await;
    assert_eq!(status(&app(), upload(body)).await, 413);
}

#[tokio::test(start_paused = true)]
async fn request_body_is_not_read_ahead_if_the_lock_is_free() {
    let locks = LockLayer::new(locker(ScriptedStore::distant(ms(1)), quick()), key("k"));
    let (uploads, app) = (Uploads::default(), Router::new().route("/", post(())).layer(locks));
    assert_eq!(status(&app, upload(uploads.body(MIB))).await, 200);
    assert_eq!((uploads.bytes_read(), uploads.open()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn read_ahead_pauses_at_its_64_mib_budget_and_frees_the_budget_when_requests_end() {
    let (store, locks) = busy();
    let app = app().layer(locks.max_wait(secs(9))).layer(DefaultBodyLimit::disable());
    // The pause must not count as the client's.
    let app = app.layer(RequestBodyTimeoutLayer::new(ms(100)));
    for end in [Some(409), None, Some(200), None] {
        let uploads = Uploads::default();
        let waiting =
            Vec::from_iter((0..30).map(|_| Running::start(status(&app, upload(uploads.body(3 * MIB))))));
        sleep(secs(1)).await;
        assert!((60 * MIB..=64 * MIB).contains(&uploads.bytes_read()), "{}", uploads.bytes_read());
        if end == Some(200) {
            release_rival(&store).await;
        }
        match end {
            Some(status) => assert_eq!(ends(waiting).await, [status; 30]),
            None => drop(waiting),
        }
        sleep(secs(1)).await;
        assert_eq!(uploads.open(), 0);
        if end == Some(200) {
            store.rival_takes(&key("k"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn open_grpc_stream_gets_each_answer_before_it_sends_its_next_message() {
    let (store, locks) = busy();
    let locks = locks.max_wait(secs(9));
    let echo = Router::new().route("/", post(async |body: Body| body)).layer(locks);
    let (uploads, (sender, mut receiver)) = (Uploads::default(), tokio::sync::mpsc::unbounded_channel());
    let messages = uploads.of(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
    let call = Request::post("/").version(http::Version::HTTP_2).header("content-type", "application/grpc");
    let call = Running::start(echo.oneshot(call.body(messages).unwrap()));
    sender.send(Bytes::from("first")).unwrap();
    sleep(secs(1)).await;
    assert_eq!(uploads.bytes_read(), 5);
    release_rival(&store).await;
    let mut answers = call.end().await.unwrap().into_body().into_data_stream();
    assert_eq!(answers.next().await.unwrap().unwrap(), "first");
    sender.send(Bytes::from("second")).unwrap();
    assert_eq!(answers.next().await.unwrap().unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn handler_that_reads_late_gets_no_timeout_for_a_frame_that_arrived_in_time() {
    let frame = stream::once(async {
        sleep(secs(2)).await;
        Bytes::from("a")
    });
    let body = tower_http::timeout::TimeoutBody::new(secs(3), Uploads::default().of(frame));
    let body = after_wait(Body::new(body)).await;
    sleep(secs(5)).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), "a");
}

#[tokio::test(start_paused = true)]
async fn http2_body_is_read_ahead_while_http1_bodies_use_up_their_budget() {
    let (http1, http2, app) =
        (Uploads::default(), Uploads::default(), app().layer(busy().1.max_wait(secs(9))));
    let _waiting = Vec::from_iter((0..30).map(|_| Running::start(status(&app, upload(http1.body(3 * MIB))))));
    sleep(secs(1)).await;
    let request = Request::post("/").version(http::Version::HTTP_2).body(http2.body(MIB)).unwrap();
    let _last = Running::start(status(&app, request));
    sleep(secs(1)).await;
    assert_eq!(http2.bytes_read(), MIB);
}

#[tokio::test(start_paused = true)]
async fn upload_is_read_ahead_while_2100_tiny_bodies_wait() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Refuse(secs(9)));
    let own_key = |_: &http::request::Parts| key(&uuid::Uuid::new_v4().to_string());
    let (uploads, app) =
        (Uploads::default(), app().layer(LockLayer::new(locker(store, quick().max_wait(secs(9))), own_key)));
    let tiny = Vec::from_iter((0..2100).map(|_| Running::start(status(&app, upload("{}".into())))));
    sleep(ms(10)).await;
    let _large = Running::start(status(&app, upload(uploads.body(MIB))));
    sleep(ms(10)).await;
    assert!(!tiny.iter().any(Running::has_ended));
    assert_eq!(uploads.bytes_read(), MIB);
}

#[tokio::test(start_paused = true)]
async fn tiny_bodies_are_read_ahead_while_they_wait_for_the_store_or_behind_another_request() {
    /// A body of two bytes that declares its length.
    struct Declared(Body);

    impl http_body::Body for Declared {
        type Data = Bytes;
        type Error = axum::Error;

        fn poll_frame(
            mut self: std::pin::Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
            std::pin::Pin::new(&mut self.0).poll_frame(cx)
        }

        fn size_hint(&self) -> http_body::SizeHint {
            http_body::SizeHint::with_exact(2)
        }
    }

    let (uploads, app) = (Uploads::default(), app().layer(busy().1.max_wait(secs(9))));
    let tiny = || upload(Body::new(Declared(uploads.of(stream::iter(["{", "}"].map(Bytes::from))))));
    let _waiting = [(); 3].map(|()| Running::start(status(&app, tiny())));
    sleep(ms(10)).await;
    assert_eq!(uploads.bytes_read(), 6);
}
