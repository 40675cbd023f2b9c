//! The exclusive imports in the documentation of `LockKey::places`.

use std::future::ready;
use std::time::Instant;
use std::{num::NonZeroU8, time::Duration};

use axum::{BoxError, Router, body::Body, extract::Path, routing::post};
use futures_util::stream::{StreamExt, once, pending};
use http::StatusCode;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::tolerant_locker;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{KeyError, LockError, LockKey, LockLayer, LockSettings, Locker, LostReason, lock_key};

use super::{End, FastForward, MINUTE, Server, Work, at};

test_support::recipe!("src/key/places.rs", "fn import_as_job");

/// A booking whose work fails answers 504. That of seat 99 answers with a stream that never ends.
async fn book(Path((_, seat)): Path<(u64, u64)>) -> Result<Body, StatusCode> {
    Work::run().await.map_err(|_| StatusCode::GATEWAY_TIMEOUT)?;
    let rows = once(ready(Ok::<_, BoxError>("first row"))).chain(pending());
    Ok(if seat == 99 { Body::from_stream(rows) } else { Body::empty() })
}

async fn import() {
    Work::run().await.unwrap();
}

async fn instance(redis: &RedisServer) -> (Locker, Server) {
    let locker = tolerant_locker(&redis.url(), "shop:");
    (locker.clone(), Server::start(routes(locker)).await)
}

fn start_job(locker: &Locker) -> Running<Result<(), BoxError>> {
    let locker = locker.clone();
    Running::start(async move { import_as_job(&locker, 7).await })
}

/// Shorter than the TTL, so a place that is left to expire fails the test.
async fn until_all_places_are_free(redis: &RedisServer) {
    let is_free =
        async || redis.keys("shop:place:*").await.is_empty() && redis.get("shop:tenant:7").await.is_none();
    eventually("free places", secs(15), is_free).await;
}

/// `start` begins an import on another instance than that of the bookings.
async fn check_runs_alone(start: impl FnOnce(&Locker, &Server) -> Running<()>) {
    let redis = RedisServer::start().await;
    let ((_, bookings), (locker, imports)) = (instance(&redis).await, instance(&redis).await);
    let running = [bookings.begin("/7/seats/1").await, bookings.begin("/7/seats/2").await];
    let import = start(&locker, &imports);
    eventually("the import to wait", secs(60), async || !locker.inspect().waiting().is_empty()).await;
    // Also the second booking is waited for, which does not have the plain key.
    for booking in running {
        tokio::time::sleep(ms(200)).await;
        assert_eq!(Work::started(), 2, "the import runs beside a booking");
        Work::end(End::Success);
        assert_eq!(booking.end().await.status, 200);
    }
    Work::until_started(3).await;
    assert_eq!(bookings.http.post("/7/seats/3").await.status, 429);
    let of_another_tenant = bookings.begin("/8/seats/3").await;
    for _ in 0..3 {
        Work::end(End::Success);
    }
    import.end().await;
    assert_eq!(of_another_tenant.end().await.status, 200);
    assert_eq!(bookings.retry("/7/seats/3").await.status, 200);
}

#[tokio::test]
async fn import_route_waits_for_running_bookings_and_refuses_new_ones() {
    check_runs_alone(|_, server| {
        let http = server.http.clone();
        Running::start(async move { assert_eq!(http.post("/7/import").await.status, 200) })
    })
    .await;
}

#[tokio::test]
async fn import_job_waits_for_running_bookings_and_refuses_new_ones() {
    check_runs_alone(|locker, _| {
        let job = start_job(locker);
        Running::start(async move { job.end().await.unwrap() })
    })
    .await;
}

/// `cut` runs a booking whose write may still be in flight when it ends.
async fn check_import_waits_for_the_ttl_after(cut: impl AsyncFnOnce(&Server)) {
    let redis = RedisServer::start().await;
    let ((_, bookings), (_, imports)) = (instance(&redis).await, instance(&redis).await);
    let began = Instant::now();
    cut(&bookings).await;
    Work::end(End::Success);
    assert_eq!(imports.http.post("/7/import").await.status, 200);
    assert!(began.elapsed() >= LockSettings::default().ttl(), "the import ran after {:?}", began.elapsed());
}

#[tokio::test]
async fn import_waits_until_the_permit_of_a_booking_that_answered_504_has_expired() {
    check_import_waits_for_the_ttl_after(async |server| {
        Work::end(End::Error);
        assert_eq!(server.http.post("/7/seats/1").await.status, 504);
    })
    .await;
}

#[tokio::test]
async fn import_waits_until_the_permit_of_a_booking_whose_client_left_its_stream_has_expired() {
    check_import_waits_for_the_ttl_after(async |server| {
        Work::end(End::Success);
        let mut request = RawRequest::send(server.address, "POST", "/7/seats/99").await;
        request.read_until("first row").await;
        request.reset();
    })
    .await;
}

#[tokio::test]
async fn sixteen_bookings_that_answered_504_give_only_their_tenant_429() {
    let redis = RedisServer::start().await;
    let (_, server) = instance(&redis).await;
    for seat in 0..BOOKINGS.get() {
        Work::end(End::Error);
        assert_eq!(server.http.post(&format!("/7/seats/{seat}")).await.status, 504);
    }
    Work::end(End::Success);
    assert_eq!(server.http.post("/7/seats/50").await.status, 429);
    assert_eq!(server.http.post("/8/seats/50").await.status, 200);
}

#[tokio::test]
async fn import_keeps_its_semaphore_on_disconnect_and_frees_it_on_success_or_panic_but_not_in_a_drain() {
    let redis = RedisServer::start().await;
    let (locker, server) = instance(&redis).await;
    server.disconnect_during("/7/import").await;
    assert_eq!(server.http.post("/7/seats/1").await.status, 429);
    Work::end(End::Success);
    until_all_places_are_free(&redis).await;

    Work::end(End::Panic);
    let panicking = locker.clone();
    assert!(tokio::spawn(async move { import_as_job(&panicking, 7).await }).await.unwrap_err().is_panic());
    until_all_places_are_free(&redis).await;

    let job = start_job(&locker);
    Work::until_started(3).await;
    locker.drain(ms(100)).await;
    assert!(matches!(
        job.end().await.unwrap_err().downcast_ref(),
        Some(LockError::Lost(LostReason::Drained))
    ));
    assert_eq!(redis.keys("*tenant:7*").await.len(), usize::from(BOOKINGS.get()));
}

#[tokio::test]
async fn redis_restart_stops_the_import_job_and_new_bookings_succeed() {
    let mut redis = RedisServer::start().await;
    let (locker, server) = instance(&redis).await;
    let job = start_job(&locker);
    Work::until_started(1).await;
    redis.restart().await;
    assert!(matches!(job.end().await.unwrap_err().downcast_ref(), Some(LockError::Lost(_))));
    Work::end(End::Success);
    assert_eq!(server.retry("/7/seats/1").await.status, 200);
}

#[tokio::test]
async fn import_job_that_hangs_is_stopped_after_five_minutes() {
    let service = FastForward::starting_at(at(0, 0)).await;
    let job = start_job(&service.instance());
    Work::until_started(1).await;
    service.check_stopped_after(5 * MINUTE, "shop:tenant:7").await;
    assert!(matches!(
        job.end().await.unwrap_err().downcast_ref(),
        Some(LockError::Lost(LostReason::MaxHold))
    ));
}
