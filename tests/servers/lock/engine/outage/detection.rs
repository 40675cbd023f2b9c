//! When `OnStoreError::Proceed` begins to run handlers, and when it must not.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request};
use axum::{Router, routing::post};
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{default_locker, tolerant_locker};
use test_support::redis_server::{RedisServer, free_port};
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::{Running, ends};
use test_support::stalls::Stalls;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{LockLayer, Locker, OnStoreError, Unguarded};

const LOCKED: Option<u16> = Some(200);
const UNLOCKED: Option<u16> = Some(202);
const STORE_ERROR: Option<u16> = Some(503);

fn app(locker: Locker) -> Router {
    let keys = async |Path(keys): Path<String>| Vec::from_iter(keys.split(',').map(key));
    let handler = async |request: Request| match request.extensions().get::<Unguarded>() {
        Some(_) => http::StatusCode::ACCEPTED,
        None => http::StatusCode::OK,
    };
    let locks = LockLayer::from_fn(locker, keys).on_store_error(OnStoreError::Proceed);
    Router::new().route("/{keys}", post(handler).route_layer(locks))
}

/// Returns the status, or `None` if the client gave up.
fn send(app: &Router, keys: &str, patience: Duration) -> Running<Option<u16>> {
    let response = app.clone().oneshot(Request::post(format!("/{keys}")).body(Body::empty()).unwrap());
    Running::start(async move { Some(timeout(patience, response).await.ok()?.unwrap().status().as_u16()) })
}

/// A test with paused time checks how soon.
#[tokio::test]
async fn hung_redis_is_detected_although_every_client_gives_up_before_the_command_timeout() {
    let check = async |was_connected| {
        let mut redis = RedisServer::start().await;
        let app = app(default_locker(&redis.url(), "p:"));
        if was_connected {
            eventually("a request to run with its lock", secs(60), async || {
                // Each try uses a new key, because a try that timed out may still hold its lock.
                let status = send(&app, &fastrand::u64(..).to_string(), secs(60)).end().await;
                assert!([LOCKED, UNLOCKED, STORE_ERROR].contains(&status), "{status:?}");
                status == LOCKED
            })
            .await;
        }
        redis.pause().await;
        let paused = Instant::now();
        eventually(&format!("the outage, was connected: {was_connected}"), secs(60), async || {
            let status = send(&app, "k", ms(300)).end().await;
            assert!([UNLOCKED, STORE_ERROR, None].contains(&status), "{status:?}");
            status == UNLOCKED
        })
        .await;
        eprintln!("was connected: {was_connected}, detected after {:?}", paused.elapsed());
    };
    tokio::join!(check(true), check(false));
}

/// If the process stalls for 0.5 s, the crate doubts the outage, and rightly answers 503. The bursts
/// run one after the other, so that they cause no such stall themselves.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn first_20_fail_open_requests_all_run_unlocked_if_redis_is_down() {
    let url = format!("redis://127.0.0.1:{}", free_port());
    let burst = async |round: u64| {
        let app = app(tolerant_locker(&url, "p:"));
        let keys = |number| [format!("{number}"), "same".to_owned(), format!("a{number},b{number}")];
        ends((0..20).map(|number| send(&app, &keys(number)[round as usize % 3], secs(60))).collect()).await
    };
    for round in 0..12 {
        check_in_one_of_four_rounds(async || {
            let stalls = Stalls::measure();
            let statuses = burst(round).await;
            assert!(statuses.iter().all(|status| [UNLOCKED, STORE_ERROR].contains(status)), "{statuses:?}");
            if statuses == [UNLOCKED; 20] {
                Ok(())
            } else {
                Err(stalls.excuse(ms(400), &format!("{statuses:?}")))
            }
        })
        .await;
    }
}

#[tokio::test]
async fn cancelled_requests_a_blocked_runtime_and_contention_are_not_mistaken_for_an_outage() {
    let redis = RedisServer::start().await;
    redis.rival_takes("p:busy").await;
    let app = app(tolerant_locker(&redis.url(), "p:"));
    let mut requests = Vec::new();
    for round in 0..300 {
        for keys in ["busy", &round.to_string()] {
            requests.push(send(&app, keys, ms(fastrand::u64(..3))));
            // This client leaves with its attempt in flight.
            let _leaving = send(&app, keys, secs(60));
            tokio::task::yield_now().await;
        }
        if round == 150 {
            std::thread::sleep(ms(1500));
        }
        sleep(ms(2)).await;
    }
    assert!(!ends(requests).await.contains(&UNLOCKED));
    assert_eq!(send(&app, "free", secs(60)).end().await, LOCKED);
}
