//! Work that has begun ends, and leaves no lock in Redis.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Empty, StreamBody};
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tower::{Layer, ServiceExt, service_fn};
use tower_redis_lock::{AcquireError, LockError, LockLayer, LockSettings, Locker, LostReason, OnLost};

/// Returns when the drain has begun.
async fn start_drain(locker: &Locker, limit: u64) -> Running<(usize, usize)> {
    let own = locker.clone();
    let drain = Running::start(async move {
        let report = own.drain(secs(limit)).await;
        (report.stopped(), report.unfinished())
    });
    eventually("new work to be refused", secs(10), async || {
        matches!(locker.try_guard(&key("new")).await, Err(AcquireError::ShuttingDown))
    })
    .await;
    drain
}

#[tokio::test]
async fn running_job_can_wait_for_and_acquire_more_locks_during_a_drain() {
    let redis = RedisServer::start().await;
    let (locker, rival, billed) =
        (patient_locker(&redis.url()), patient_locker(&redis.url()), Arc::new(AtomicUsize::new(0)));
    let in_the_way = rival.acquire_unsupervised(&key("order-4")).await.unwrap();
    let (own, count) = (locker.clone(), Arc::clone(&billed));
    let job = Running::start(async move {
        let bill = async |_| {
            for order in 0..10 {
                let work = async |_| count.fetch_add(1, Ordering::Relaxed);
                own.with_lock_scoped(&key(&format!("order-{order}")), work).await?;
            }
            Ok::<_, LockError>(())
        };
        own.run_once_scoped(&key("bills"), secs(60), bill).await
    });
    let own = locker.clone();
    let without_lock =
        Running::start(async move { own.acquire_unsupervised(&key("order-4")).await.map(drop) });
    eventually("both to wait", secs(10), async || locker.inspect().waiting().len() == 2).await;
    eventually("four orders", secs(10), async || billed.load(Ordering::Relaxed) == 4).await;

    let drain = start_drain(&locker, 60).await;
    assert!(matches!(without_lock.end().await, Err(AcquireError::ShuttingDown)));
    in_the_way.release().await.unwrap();
    assert!(matches!(job.end().await, Ok(Ok(true))));
    assert_eq!((drain.end().await, billed.load(Ordering::Relaxed)), ((0, 0), 10));
    assert_eq!(redis.keys("p:order*").await, []);
}

#[tokio::test]
async fn drain_allows_new_locks_only_for_work_under_a_lock_of_the_same_locker() {
    let redis = RedisServer::start_aged().await;
    let (locker, other, (go, gone)) =
        (patient_locker(&redis.url()), patient_locker(&redis.url()), oneshot::channel::<()>());
    let own = locker.clone();
    let task = Running::start(async move {
        let first = own.acquire_unsupervised(&key("first")).await.unwrap();
        gone.await.unwrap();
        let keys = [key("a"), key("b")];
        first.held().run(own.with_locks(&keys, async |_| ())).await.unwrap().unwrap();
        first.release().await.unwrap();
        own.acquire_unsupervised(&key("later")).await.map(drop)
    });
    redis.until_key("p:first").await;
    eventually("the guard", secs(10), async || locker.inspect().held().len() == 1).await;
    let drain = start_drain(&locker, 60).await;
    let refused = other
        .with_lock_scoped(&key("other"), async |_| locker.acquire_unsupervised(&key("c")).await)
        .await
        .unwrap();
    assert!(matches!(refused, Err(AcquireError::ShuttingDown)));
    go.send(()).unwrap();
    assert!(matches!(task.end().await, Err(AcquireError::ShuttingDown)));
    assert_eq!(drain.end().await, (0, 0));
}

#[tokio::test]
async fn drain_timeout_stops_a_leader_and_a_job_and_leaves_their_locks_to_expire() {
    let redis = RedisServer::start_aged().await;
    let locker = patient_locker(&redis.url());
    let leader = Running::start(locker.run_as_leader(&key("leader"), |_| pending::<std::io::Result<_>>()));
    let own = locker.clone();
    let job = Running::start(async move { own.with_lock_scoped(&key("job"), |_| pending::<()>()).await });
    eventually("both locks", secs(10), async || locker.inspect().held().len() == 2).await;

    let report = locker.drain(ms(100)).await;
    assert_eq!((report.stopped(), report.unfinished(), redis.keys("p:*").await.len()), (2, 0, 2));
    leader.end().await;
    assert!(matches!(job.end().await, Err(LockError::Lost(LostReason::Drained))));
}

#[tokio::test]
async fn lock_of_work_that_outlasts_a_drain_is_logged_and_renewed_until_the_work_ends() {
    let (redis, logged) = (RedisServer::start_aged().await, Logged::start());
    let settings = LockSettings::builder()
        .ttl(secs(6))
        .command_timeout(secs(2))
        .on_lost(OnLost::Notify)
        .build()
        .unwrap();
    let (locker, (end, ended)) =
        (patient_locker(&redis.url()).with_settings(settings), oneshot::channel::<()>());
    let (guard, own) = (locker.acquire_unsupervised(&key("guard")).await.unwrap(), locker.clone());
    let job = Running::start(async move { own.with_lock_scoped(&key("job"), |_| ended).await });
    eventually("both locks", secs(10), async || locker.inspect().held().len() == 2).await;

    let report = locker.drain(ms(10)).await;
    assert_eq!((report.stopped(), report.unfinished()), (0, 2));
    assert_eq!(guard.held().lost_reason(), Some(LostReason::Drained));
    assert_eq!(logged.lines_with("lock not released by drain").len(), 2);
    sleep(secs(7)).await;
    assert_eq!(redis.keys("p:*").await.len(), 2);

    drop((guard, end));
    job.end().await.unwrap().unwrap_err();
    assert_eq!((locker.drain(secs(10)).await.unfinished(), redis.keys("p:*").await), (0, vec![]));
}

/// Each frame of the response takes a lock.
async fn open_stream(
    locker: &Locker,
) -> impl http_body::Body<Data = Bytes, Error = tower::BoxError> + Unpin + use<> {
    let own = locker.clone();
    let handler = service_fn(move |_: Request<Empty<Bytes>>| {
        let frames = stream::repeat(own.clone()).then(async |locker| {
            locker.with_lock_scoped(&key("row"), async |_| Frame::data(Bytes::from("row"))).await
        });
        async { Ok::<_, Infallible>(Response::new(StreamBody::new(Box::pin(frames)))) }
    });
    let layer = LockLayer::new(locker.clone(), key("export"));
    layer.layer(handler).oneshot(Request::new(Empty::new())).await.unwrap().into_body()
}

#[tokio::test]
async fn response_stream_can_lock_during_a_drain_and_loses_its_lock_at_the_drain_timeout() {
    let redis = RedisServer::start().await;
    let locker = patient_locker(&redis.url());
    let mut body = open_stream(&locker).await;
    let drain = start_drain(&locker, 6).await;
    for _ in 0..3 {
        body.frame().await.unwrap().unwrap();
    }
    assert_eq!(within("the drain", secs(20), drain.end()).await, (1, 0));
    assert_eq!(redis.keys("p:*").await, []);
    let error = body.frame().await.unwrap().unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&LostReason::Drained));
}

#[tokio::test]
async fn drain_stops_a_dispatcher_loop_that_keeps_acquiring_locks_for_other_tasks() {
    let redis = RedisServer::start_aged().await;
    let locker = patient_locker(&redis.url());
    let own = locker.clone();
    let dispatcher = Running::start(async move {
        let mut jobs = Vec::new();
        while let Ok(guard) = own.acquire_unsupervised(&key(&format!("job-{}", jobs.len()))).await {
            jobs.push(Running::start(async move { (sleep(secs(2)).await, drop(guard)) }));
            sleep(ms(50)).await;
        }
        ends(jobs).await;
    });
    eventually("two jobs", secs(10), async || locker.inspect().held().len() >= 2).await;
    let report = locker.drain(secs(20)).await;
    assert_eq!((report.stopped(), report.unfinished()), (0, 0));
    dispatcher.end().await;
}
