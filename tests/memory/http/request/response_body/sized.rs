//! A response body of known size can contain work, like any other.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::secs;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, post};
use tokio::time::sleep;
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_redis_lock::{HeldLock, LockError, LockLayer, LockSettings, OnLost};

const TEXT: &str = "done";

/// Announces the size of [`TEXT`], and sends it when its work has succeeded.
struct WorkingBody(Option<BoxFuture<'static, Result<(), LockError>>>);

impl Body for WorkingBody {
    type Data = Bytes;
    type Error = LockError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, LockError>>> {
        let Some(work) = &mut self.0 else { return Poll::Ready(None) };
        let result = ready!(work.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(Some(result.map(|()| Frame::data(TEXT.into()))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.as_ref().map_or(0, |_| TEXT.len() as u64))
    }
}

#[tokio::test(start_paused = true)]
async fn response_body_of_known_size_can_acquire_another_lock_during_a_drain() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    let own = locker.clone();
    let handler = service_fn(move |_: Request<TestBody>| {
        let locker = own.clone();
        async move {
            sleep(secs(2)).await;
            let work = async move { locker.with_lock(&key("row"), async |_| ()).await };
            Ok::<_, Infallible>(Response::new(WorkingBody(Some(work.boxed()))))
        }
    });
    let response = LockLayer::new(locker.clone(), by_path).layer(handler).oneshot(post("/k"));
    let client = Running::start(async move { response.await.unwrap().into_body().collect().await });
    sleep(secs(1)).await;
    let report = locker.drain(secs(20)).await;
    assert_eq!(client.end().await.unwrap().to_bytes(), TEXT);
    assert_eq!((report.stopped(), report.unfinished(), store.memory().len()), (0, 0, 0));
}

/// The handler notices a loss, and returns a body all the same. Returns whether its work has run, and what the client gets.
async fn respond_after_a_loss(on_lost: OnLost) -> (bool, Result<Bytes, BoxError>) {
    let (store, has_run) = (ScriptedStore::new(), Arc::new(AtomicBool::new(false)));
    let layer = LockLayer::new(locker(store.clone(), LockSettings::builder().on_lost(on_lost)), by_path);
    let own_has_run = Arc::clone(&has_run);
    let handler = service_fn(move |request: Request<TestBody>| {
        let (store, has_run) = (store.clone(), Arc::clone(&own_has_run));
        async move {
            store.delete(&key("/k"));
            request.extensions().get::<HeldLock>().unwrap().fencing_token().await.unwrap_err();
            let work = async move {
                has_run.store(true, Ordering::Relaxed);
                Ok(())
            };
            Ok::<_, Infallible>(Response::new(WorkingBody(Some(work.boxed()))))
        }
    });
    let body = layer.layer(handler).oneshot(post("/k")).await.unwrap().into_body().collect().await;
    (has_run.load(Ordering::Relaxed), body.map(|body| body.to_bytes()))
}

#[tokio::test(start_paused = true)]
async fn response_body_of_known_size_is_not_polled_after_a_lock_loss() {
    let (has_run, body) = respond_after_a_loss(OnLost::Abort).await;
    assert!(!has_run, "the work of the body has run without the lock");
    // The client gets an error of the body, or a rejection instead of it.
    assert!(!body.is_ok_and(|text| text == TEXT || text.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn body_of_known_size_is_still_sent_after_a_lock_loss_in_notify_mode() {
    let (has_run, body) = respond_after_a_loss(OnLost::Notify).await;
    assert!(has_run);
    assert_eq!(body.unwrap(), TEXT);
}
