//! Streamed responses: when the lock is released, and what the client gets.

use http_body::Body;
use http_body_util::BodyExt;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{by_path, post};
use tokio::time::{Instant, sleep};
use tower_redis_lock::telemetry::names::HOLD_DURATION;
use tower_redis_lock::{HoldUntil, LockLayer, ReleaseMode};

use super::{
    BrokenOff, Stream, is_locked, next, respond, respond_through, respond_to, sent_body, stream, trailers,
    until_released, waits,
};

#[tokio::test(start_paused = true)]
async fn stream_holds_the_lock_until_its_last_frame() {
    for knows_its_end in [false, true] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        let (sender, mut body) = sent_body();
        body.knows_its_end = knows_its_end;
        let mut body = respond(&store, quick(), body).await.into_body();
        for _ in 0..5 {
            assert!(waits(&mut body));
            sender.data("chunk");
            assert_eq!(next(&mut body).await, "chunk");
            sleep(secs(5)).await;
            assert!(is_locked(&store), "held and renewed");
        }
        sender.data("last");
        drop(sender);
        assert_eq!(next(&mut body).await, "last");
        if !knows_its_end {
            assert!(is_locked(&store), "the body did not say that this was its last frame");
            assert!(body.frame().await.is_none());
        }
        assert!(!is_locked(&store), "released before the body is dropped");
        assert!(body.is_end_stream());
        assert!(body.frame().await.is_none());
        recorded.check_settled(1).await;
        assert_eq!((store.count(Op::Release), store.count(Op::CleanUp)), (1, 0));
        let held = recorded.sum(&format!("{HOLD_DURATION}_sum"), &[]);
        assert!((25.0..25.1).contains(&held), "{held} s");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_released_before_the_last_response_frame_is_sent() {
    let store = ScriptedStore::new();
    store.next(Op::Release, [Act::Slow(ms(200))]);
    let (sender, mut body) = sent_body();
    body.knows_its_end = true;
    let mut body = respond(&store, quick(), body).await.into_body();
    sender.data("last");
    drop(sender);
    let start = Instant::now();
    assert!(waits(&mut body));
    assert!(!body.is_end_stream(), "one frame is left");
    assert_eq!(next(&mut body).await, "last");
    assert!(!is_locked(&store));
    assert!(start.elapsed() >= ms(200));
}

#[tokio::test(start_paused = true)]
async fn unanswered_release_delays_the_end_of_a_stream_by_at_most_command_timeout() {
    for (mode, bound) in [(ReleaseMode::BeforeResponse, ms(400)), (ReleaseMode::Background, ms(0))] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Release, [Act::Hang]);
        let (sender, body) = sent_body();
        let locker = locker(store.clone(), quick().command_timeout(ms(400)));
        let layer = LockLayer::new(locker, by_path).release(mode);
        let mut body = respond_through(layer, body).await.into_body();
        sender.data("last");
        drop(sender);
        let start = Instant::now();
        assert_eq!(next(&mut body).await, "last");
        assert!(body.frame().await.is_none());
        assert!(start.elapsed() >= bound && start.elapsed() <= bound + ms(2), "{:?}", start.elapsed());
        until_released(&store, &recorded).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lock_layer_preserves_response_frames_trailers_and_size_hint() {
    let store = ScriptedStore::new();
    let (sender, mut body) = sent_body();
    body.size = Some(12);
    sender.data("one ");
    let mut body = respond(&store, quick(), body).await.into_body();
    assert_eq!(body.size_hint().exact(), Some(12), "including the frame that was read ahead");
    assert!(!body.is_end_stream());
    assert_eq!(next(&mut body).await, "one ");
    assert_eq!(body.size_hint().exact(), Some(8));
    sender.data("more");
    sender.data("then");
    sender.trailers();
    drop(sender);
    assert_eq!(next(&mut body).await, "more");
    assert_eq!(body.size_hint().exact(), Some(4));
    assert_eq!(next(&mut body).await, "then");
    assert!(!is_locked(&store), "the client has all bytes of the content length");
    assert_eq!(next(&mut body).await, format!("{:?}", trailers()));
    assert!(body.frame().await.is_none());
    assert!(!is_locked(&store));
    assert!(body.frame().await.is_none(), "the end is reported again");
}

#[tokio::test(start_paused = true)]
async fn trailers_long_after_the_last_byte_are_sent_over_http_2() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let (sender, mut body) = sent_body();
    body.size = Some(3);
    sender.data("one");
    let mut request = post("/k");
    *request.version_mut() = http::Version::HTTP_2;
    let mut body = respond_to(request, layer, body).await.into_body();
    assert_eq!(next(&mut body).await, "one");
    assert!(waits(&mut body));
    sleep(secs(10)).await;
    assert!(is_locked(&store));
    sender.trailers();
    assert_eq!(next(&mut body).await, format!("{:?}", trailers()));
    assert!(!is_locked(&store) && sender.is_dropped());
}

#[tokio::test(start_paused = true)]
async fn body_dropped_after_any_frame_leaves_the_lock_to_expire() {
    for frames in 0..4 {
        let Stream { store, recorded, sender, mut body } = stream(quick()).await;
        for _ in 0..frames {
            sender.data("chunk");
            next(&mut body).await;
        }
        assert!(is_locked(&store));
        drop(body);
        assert!(is_locked(&store));
        tokio::time::sleep(secs(3)).await;
        assert!(!is_locked(&store));
        assert_eq!((store.count(Op::Release), recorded.releases("skipped")), (0, 1.0));
    }
}

#[tokio::test(start_paused = true)]
async fn body_dropped_during_the_release_releases_the_lock() {
    for act in [Act::Hang, Act::Pend(3), Act::PendReply(3)] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Release, [act]);
        let (sender, body) = sent_body();
        let mut body = respond(&store, quick(), body).await.into_body();
        drop(sender);
        assert!(waits(&mut body), "{act:?}");
        drop(body);
        until_released(&store, &recorded).await;
    }
}

#[tokio::test(start_paused = true)]
async fn error_of_the_inner_body_releases_the_lock_and_is_propagated() {
    for frames in [0, 1, 3] {
        let Stream { store, recorded, sender, mut body } = stream(quick()).await;
        for _ in 0..frames {
            sender.data("chunk");
            next(&mut body).await;
        }
        sender.fail();
        let error = body.frame().await.unwrap().unwrap_err();
        assert!(error.is::<BrokenOff>(), "{error:?}");
        assert!(!is_locked(&store), "before the error is returned");
        assert!(body.frame().await.is_none());
        recorded.check_settled(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn body_that_panics_releases_the_lock() {
    for frames in [0, 1] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        let (sender, body) = sent_body();
        let reading = Running::start({
            let store = store.clone();
            async move {
                let body = respond(&store, quick(), body).await.into_body();
                let _never = body.collect().await;
            }
        });
        for _ in 0..frames {
            sender.data("chunk");
            tokio::task::yield_now().await;
        }
        sender.data("panic");
        let panic = std::panic::AssertUnwindSafe(reading.end());
        assert!(futures_util::FutureExt::catch_unwind(panic).await.is_err());
        until_released(&store, &recorded).await;
        assert_eq!(recorded.releases("released"), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_released_before_the_body_is_sent_if_configured_to_hold_only_until_the_headers() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (sender, body) = sent_body();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path).hold_until(HoldUntil::ResponseHead);
    let mut body = respond_through(layer, body).await.into_body();
    assert!(!is_locked(&store));
    recorded.check_settled(1).await;
    sender.data("chunk");
    assert_eq!(next(&mut body).await, "chunk");
    assert_eq!(store.commands(), 2);
}

#[tokio::test(start_paused = true)]
async fn nested_layers_with_one_key_release_the_lock_just_before_the_last_body_frame() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Slow(ms(200)));
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
    let (sender, mut body) = sent_body();
    body.knows_its_end = true;
    let body = std::sync::Arc::new(parking_lot::Mutex::new(Some(body)));
    let service = tower::ServiceBuilder::new()
        .layer(layer.clone().hold_until(HoldUntil::ResponseHead))
        .layer(layer)
        .service(tower::service_fn(move |_: http::Request<test_support::service::TestBody>| {
            let body = body.lock().take().expect("one request");
            async move { Ok::<_, std::convert::Infallible>(http::Response::new(body)) }
        }));
    let response = tower::ServiceExt::oneshot(service, test_support::service::post("/k")).await.unwrap();
    let mut body = Box::pin(response.into_body());
    assert!(waits(&mut body));
    assert!(is_locked(&store), "the inner layer holds it until the end of the body");
    sender.data("last");
    drop(sender);
    assert_eq!(next(&mut body).await, "last");
    assert!(!is_locked(&store));
}
