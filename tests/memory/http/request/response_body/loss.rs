//! Streamed responses that lose their lock.

use std::convert::Infallible;
use std::sync::Arc;

use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body::Body;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use test_support::doubles::scripted_store::{Op, ScriptedStore};
use test_support::doubles::{key, locker, quick, ready};
use test_support::eventually::secs;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, post};
use tokio::time::sleep;
use tower::{Layer, ServiceExt, service_fn};
use tower_redis_lock::telemetry::names::{HANDLERS_ABORTED, LOST};
use tower_redis_lock::{HeldLock, LockError, LockKey, LockLayer, LockedBody, LostReason, OnLost};

use super::{Stream, is_locked, next, respond, sent_body, stream};

#[tokio::test(start_paused = true)]
async fn lock_loss_ends_the_response_stream_with_an_error() {
    let Stream { store, recorded, sender, mut body } = stream(quick()).await;
    sender.data("chunk");
    assert_eq!(next(&mut body).await, "chunk");
    let rival = store.take_over(&key("/k"));
    // The reader waits for a frame, and the loss wakes it.
    let error = body.frame().await.unwrap().unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&LostReason::TakenOver));
    assert!(error.to_string().contains("taken over"), "{error}");
    drop(body);
    assert!(sender.is_dropped());
    assert_eq!(recorded.sum(LOST, &[("reason", "taken_over")]), 1.0);
    assert_eq!(recorded.releases("skipped"), 1.0);
    assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 0.0, "the handler had returned");
    assert_eq!(store.free_as(&key("/k"), &rival), tower_redis_lock::store::Release::Released);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn body_frames_are_not_sent_after_a_lock_loss() {
    let store = ScriptedStore::new();
    let (sender, body) = sent_body();
    sender.data("read ahead");
    let mut body = respond(&store, quick(), body).await.into_body();
    sender.data("waiting");
    store.delete(&key("/k"));
    sleep(secs(2)).await;
    let error = body.frame().await.unwrap().unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&LostReason::Deleted));
    drop(sender);
    assert!(!matches!(ready(body.frame()), Some(Ok(_))), "a frame after the loss");
}

/// The handler ignores the error of a fencing token, so it returns although its lock is lost.
#[tokio::test(start_paused = true)]
async fn lock_loss_suppresses_the_body_except_in_notify_mode_or_for_a_fixed_size_500() {
    for (on_lost, status, size, is_sent) in [
        (OnLost::Abort, 200, None, false),
        (OnLost::Abort, 200, Some(4), false),
        (OnLost::Abort, 500, None, false),
        (OnLost::Abort, 500, Some(4), true),
        (OnLost::Notify, 200, None, true),
    ] {
        let store = ScriptedStore::new();
        let (sender, mut body) = sent_body();
        body.size = size;
        sender.data("work");
        drop(sender);
        let (body, deleting) = (Arc::new(Mutex::new(Some(body))), store.clone());
        let layer = LockLayer::new(locker(store.clone(), quick().on_lost(on_lost)), by_path);
        let service = layer.layer(service_fn(move |request: Request<TestBody>| {
            let (body, store) = (body.lock().take().expect("one request"), deleting.clone());
            async move {
                store.delete(&key("/k"));
                let held = request.extensions().get::<HeldLock>().unwrap();
                assert!(matches!(held.fencing_token().await, Err(LockError::Lost(LostReason::Deleted))));
                Ok::<_, Infallible>(Response::builder().status(status).body(body).unwrap())
            }
        }));
        let response = service.oneshot(post("/k")).await.unwrap();
        let is_rejection = response.status() != status;
        assert_eq!(is_rejection, !is_sent && size.is_some(), "{on_lost:?}, {status}, {size:?}");
        match response.into_body().collect().await {
            Ok(body) if is_rejection => {
                assert!(String::from_utf8_lossy(&body.to_bytes()).contains("lock-lost"))
            }
            Ok(body) => assert!(is_sent && body.to_bytes() == "work", "{on_lost:?}, {size:?}"),
            Err(error) => {
                assert!(!is_sent, "{on_lost:?}, {size:?}");
                assert_eq!(error.downcast_ref(), Some(&LostReason::Deleted));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn response_body_ends_after_it_returns_the_lock_lost_error() {
    let Stream { store, sender: _sender, mut body, .. } = stream(quick()).await;
    store.delete(&key("/k"));
    assert!(body.frame().await.unwrap().is_err());
    assert!(ready(body.frame()).is_none(), "the body has ended");
    assert!(body.is_end_stream());
}

#[tokio::test(start_paused = true)]
async fn response_stream_continues_after_a_lock_loss_in_notify_mode() {
    let Stream { store, recorded, sender, mut body } = stream(quick().on_lost(OnLost::Notify)).await;
    store.delete(&key("/k"));
    sleep(secs(5)).await;
    sender.data("chunk");
    assert_eq!(next(&mut body).await, "chunk");
    drop(sender);
    assert!(body.frame().await.is_none());
    assert_eq!(recorded.sum(LOST, &[]), 1.0);
    assert_eq!(store.count(Op::Release), 0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn lock_of_an_unread_response_stream_is_free_after_max_hold_plus_one_ttl() {
    let Stream { store, recorded, sender: _sender, mut body } = stream(quick().max_hold(secs(5))).await;
    sleep(secs(9)).await;
    assert!(!is_locked(&store), "after max_hold and a ttl, although the body is not polled");
    assert_eq!(recorded.sum(LOST, &[("reason", "max_hold")]), 1.0);
    let error = body.frame().await.unwrap().unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_stalled_client_is_held_for_five_minutes_and_then_expires() {
    let store = ScriptedStore::new();
    let (_sender, body) = sent_body();
    let _unread = respond(&store, quick(), body).await;
    let upload = LockLayer::new(locker(store.clone(), quick()), |_: &Parts| LockKey::new("upload"));
    let stalled = upload.layer(service_fn(|_: Request<TestBody>| std::future::pending()));
    let stalled = Running::start(async move {
        let response: Result<Response<LockedBody<TestBody>>, Infallible> = stalled.oneshot(post("/")).await;
        response.unwrap().status()
    });
    sleep(secs(290)).await;
    assert_eq!(store.memory().len(), 2, "held and renewed");
    sleep(secs(15)).await;
    assert!(store.memory().is_empty());
    assert_eq!(stalled.end().await, StatusCode::INTERNAL_SERVER_ERROR);
}
