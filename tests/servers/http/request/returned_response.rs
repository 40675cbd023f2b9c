//! A response that the handler has returned is replaced only if another holder was possible.

use std::time::Duration;

use http::{Request, StatusCode};
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::sync::mpsc::unbounded_channel;
use tower::{Layer, service_fn};
use tower_redis_lock::{HeldLock, LockLayer, Locker, LostReason};

/// The status for a handler that blocks its thread until `meanwhile` has ended, and then succeeds.
async fn status_after(
    ttl: Duration,
    max_hold: Option<Duration>,
    meanwhile: impl AsyncFnOnce(&Locker, &HeldLock, &RedisServer),
) -> StatusCode {
    let redis = RedisServer::start().await;
    let locker = redis_locker(&redis.url(), "p:", ttl_and_wait(ttl, secs(20)).max_hold(max_hold));
    status_on(&redis, locker, meanwhile).await
}

async fn status_on(
    redis: &RedisServer,
    locker: Locker,
    meanwhile: impl AsyncFnOnce(&Locker, &HeldLock, &RedisServer),
) -> StatusCode {
    let (started, mut has_started) = unbounded_channel();
    let handler = service_fn(move |request: Request<TestBody>| {
        let started = started.clone();
        async move {
            let (commit, is_committed) = std::sync::mpsc::channel::<()>();
            started.send((request.extensions().get::<HeldLock>().unwrap().clone(), commit)).unwrap();
            tokio::task::block_in_place(|| is_committed.recv()).unwrap_err();
            done()
        }
    });
    let service = LockLayer::new(locker.clone(), by_path).layer(handler);
    let request = Running::start(async move { send(&service, post("/k")).await.status });
    let (held, commit) = has_started.recv().await.unwrap();
    meanwhile(&locker, &held, redis).await;
    drop(commit);
    request.end().await
}

#[tokio::test(flavor = "multi_thread")]
async fn response_stays_200_after_a_drain_timeout_or_max_hold_if_the_lock_is_still_in_redis() {
    let drained = status_after(secs(60), None, async |locker, held, _| {
        locker.drain(ms(10)).await;
        assert_eq!(held.lost_reason(), Some(LostReason::Drained));
    });
    let too_long = status_after(secs(60), Some(secs(2)), async |_, held, _| {
        assert_eq!(held.lost().await, LostReason::MaxHold);
    });
    assert_eq!(tokio::join!(drained, too_long), (StatusCode::OK, StatusCode::OK));
}

#[tokio::test(flavor = "multi_thread")]
async fn response_becomes_500_if_the_lock_is_deleted_after_a_drain_or_expires_after_max_hold() {
    let deleted = status_after(secs(6), None, async |locker, _, redis| {
        locker.drain(ms(10)).await;
        let () = redis.command(&["DEL", "p:/k"]).await;
        // Long enough for a renewal too.
        tokio::time::sleep(secs(6)).await;
    });
    let expired = status_after(secs(6), Some(secs(2)), async |_, _, redis| {
        eventually("the lock to expire", secs(20), async || redis.get("p:/k").await.is_none()).await;
    });
    let statuses = tokio::join!(deleted, expired);
    assert_eq!(statuses, (StatusCode::INTERNAL_SERVER_ERROR, StatusCode::INTERNAL_SERVER_ERROR));
}

/// The inner layer would wait for its release, and the outer one would meanwhile stop it.
#[tokio::test(flavor = "multi_thread")]
async fn nested_layers_return_200_if_a_blocking_handler_outlasts_the_outer_max_hold() {
    let redis = RedisServer::start().await;
    let settings = || ttl_and_wait(secs(60), secs(20));
    let outer = redis_locker(&redis.url(), "outer:", settings().max_hold(Some(secs(2))));
    let inner = redis_locker(&redis.url(), "inner:", settings().max_hold(None));
    let handler = service_fn(|_: Request<TestBody>| async {
        tokio::task::block_in_place(|| std::thread::sleep(secs(3)));
        done()
    });
    let service = LockLayer::new(outer, by_path).layer(LockLayer::new(inner, by_path).layer(handler));
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    redis.until_no_key("inner:/k", secs(20)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn response_becomes_500_if_another_process_took_the_lock_after_max_hold() {
    check_taken_after(secs(3)).await;
}

/// Redis reports no changes to a lock that is younger than 250 ms.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn response_becomes_500_if_another_process_took_the_lock_before_it_was_watched() {
    check_taken_after(ms(200)).await;
}

async fn check_taken_after(max_hold: Duration) {
    let redis = RedisServer::start().await;
    for url in [redis.url(), redis.url_without_tracking().await] {
        let locker = redis_locker(&url, "p:", ttl_and_wait(secs(60), secs(20)).max_hold(Some(max_hold)));
        let status = status_on(&redis, locker, async |_, held, redis| {
            assert_eq!(held.lost().await, LostReason::MaxHold);
            let () = redis.command(&["DEL", "p:/k"]).await;
            let other = redis_locker(&redis.url(), "p:", ttl_and_wait(secs(60), secs(20)));
            other.with_lock(&test_support::doubles::key("/k"), async |_| ()).await.unwrap();
        });
        assert_eq!(status.await, StatusCode::INTERNAL_SERVER_ERROR, "{url}");
    }
}
