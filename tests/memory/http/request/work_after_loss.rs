//! After a loss, the token stays under a handler that runs, and a drain removes that of a stalled stream.

use std::convert::Infallible;
use std::fmt::Debug;

use bytes::Bytes;
use futures_util::stream;
use http::{Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, request, send};
use tokio::time::sleep;
use tower::{Layer, Service, ServiceExt, service_fn};
use tower_redis_lock::{
    LockLayer, LockSettings, LockSettingsBuilder, Locker, LostReason, OnDisconnect, OnLost,
};

/// The payment recipe of the guide. The client disconnects after `lose`, while the handler runs.
async fn check_no_second_payment(settings: LockSettingsBuilder, lose: impl AsyncFnOnce(&Locker)) {
    let (store, gate) = (ScriptedStore::new(), Gate::new());
    let instance = || {
        let (locker, gate) = (locker(store.clone(), settings.clone().on_lost(OnLost::Notify)), gate.clone());
        let layer = LockLayer::new(locker.clone(), by_path).on_disconnect(OnDisconnect::RunToEnd);
        let pay = service_fn(move |_: Request<TestBody>| {
            let gate = gate.clone();
            async move {
                gate.pass().await;
                done()
            }
        });
        (locker, layer.layer(pay))
    };
    let ((locker, first), (_, second)) = (instance(), instance());
    let client = Running::start(first.oneshot(post("/k")));
    gate.until_started(1).await;
    lose(&locker).await;
    drop(client);

    let retry = Running::start(async move { send(&second, post("/k")).await.status });
    sleep(secs(5)).await;
    assert_eq!(gate.arrived(), 0, "a second handler runs beside the first");
    assert_eq!(retry.end().await, StatusCode::CONFLICT);
    gate.open_for(1);
    eventually("the token to be removed", secs(1), async || store.memory().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn running_handler_keeps_its_lock_if_its_client_disconnects_after_a_drain_timeout() {
    check_no_second_payment(LockSettings::builder(), async |locker| {
        assert_ne!(locker.drain(ms(100)).await.unfinished(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn running_handler_keeps_its_lock_if_its_client_disconnects_after_max_hold() {
    check_no_second_payment(LockSettings::builder().max_hold(secs(1)), async |_| sleep(secs(2)).await).await;
}

type Endless = StreamBody<stream::Pending<Result<Frame<Bytes>, Infallible>>>;

fn endless_stream()
-> impl Service<Request<TestBody>, Response = Response<Endless>, Error = Infallible, Future: Send>
+ Clone
+ Send
+ 'static {
    service_fn(async |_| Ok(Response::new(StreamBody::new(stream::pending()))))
}

/// Checks that a drain releases all locks of a stream that is not read, and that the stream then fails.
async fn check_drain_releases<B>(store: &ScriptedStore, locker: &Locker, mut body: B) -> B::Error
where
    B: http_body::Body<Data: Debug> + Unpin,
{
    let report = locker.drain(secs(1)).await;
    assert!(store.memory().is_empty(), "a key stays: {report:?}");
    assert_eq!(report.unfinished(), 0);
    body.frame().await.unwrap().unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn drain_releases_the_lock_of_a_stalled_response_stream_that_exceeded_max_hold() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder().max_hold(secs(1)));
    let service = LockLayer::new(locker.clone(), by_path).layer(endless_stream());
    let body = service.oneshot(request(Method::GET, "/k")).await.unwrap().into_body();
    sleep(secs(2)).await;
    let error = check_drain_releases(&store, &locker, body).await;
    assert_eq!(error.downcast_ref(), Some(&LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn drain_releases_the_lock_of_a_stalled_response_stream_that_exceeds_max_hold_meanwhile() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder().max_hold(ms(500)));
    let service = LockLayer::new(locker.clone(), by_path).layer(endless_stream());
    let body = service.oneshot(request(Method::GET, "/k")).await.unwrap().into_body();
    let error = check_drain_releases(&store, &locker, body).await;
    assert_eq!(error.downcast_ref(), Some(&LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn drain_releases_both_locks_of_a_stalled_stream_if_one_is_past_its_max_hold() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    let short = LockSettings::builder().max_hold(secs(1)).build().unwrap();
    let inner = LockLayer::new(locker.clone(), key("inner")).settings(short).layer(endless_stream());
    let service = LockLayer::new(locker.clone(), key("outer")).layer(inner);
    let body = service.oneshot(request(Method::GET, "/")).await.unwrap().into_body();
    sleep(secs(2)).await;
    let error = check_drain_releases(&store, &locker, body).await;
    assert!(error.is::<LostReason>(), "{error}");
}
