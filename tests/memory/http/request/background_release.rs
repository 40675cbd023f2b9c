//! `ReleaseMode::Background`: the response does not wait for the release.

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use futures_util::future::join_all;
use http::{Request, StatusCode};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use tokio::time::Instant;
use tower::ServiceExt;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{CONTENTION, RELEASES};
use tower_redis_lock::{LockKey, LockLayer, Locker, MemoryStore, OwnerLabel, ReleaseMode};

async fn send(locker: &Locker, key: &LockKey) -> StatusCode {
    send_with(ReleaseMode::Background, locker, key).await
}

async fn send_with(mode: ReleaseMode, locker: &Locker, key: &LockKey) -> StatusCode {
    let layer = LockLayer::new(locker.clone(), key.clone()).release(mode);
    let app = Router::new().route("/", get(async || "done").route_layer(layer));
    app.oneshot(Request::new(Body::empty())).await.unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn response_does_not_wait_for_the_background_release_but_shutdown_does() {
    let store = ScriptedStore::distant(ms(10));
    let (locker, start) = (locker(store.clone(), quick()), Instant::now());
    assert_eq!((send(&locker, &key("k")).await, start.elapsed()), (StatusCode::OK, ms(20)));
    assert_eq!(locker.drain(secs(1)).await.unfinished(), 0);
    assert!(store.memory().is_empty());
    assert_eq!(store.calls(Op::Release).iter().map(|call| call.by_keeper).collect::<Vec<_>>(), [false]);
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_200_while_the_previous_background_release_is_in_flight() {
    for settings in [
        quick(),
        quick().max_wait(ms(1)),
        quick().max_wait(secs(1)),
        quick().max_wait(secs(1)).max_waiters(0),
    ] {
        for key in [key("k"), key("k").at_most(2.try_into().unwrap())] {
            let store = ScriptedStore::new();
            store.always(Op::Release, Act::Slow(ms(100)));
            let locker = locker(store, settings.clone());
            for _ in 0..50 {
                assert_eq!(send(&locker, &key).await, StatusCode::OK, "{settings:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_background_release_is_counted_in_metrics_and_retried() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect); 3]);
    let locker = locker(store.clone(), quick());
    for _ in 0..2 {
        assert_eq!(send(&locker, &key("k")).await, StatusCode::OK);
    }
    assert_eq!(locker.drain(secs(1)).await.unfinished(), 0);
    assert!(store.memory().is_empty());
    assert_eq!(recorded.sum(RELEASES, &[("outcome", "error")]), 1.0);
    assert_eq!(recorded.sum(CONTENTION, &[]), 0.0);
}

#[test]
fn lock_is_released_if_the_runtime_of_the_request_stops_running() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (store, idle) = (MemoryStore::new(), runtime());
    let locker = Locker::builder(store.clone(), "p:").settings(quick().ttl(secs(600)).build().unwrap());
    let layer = LockLayer::new(locker.build().unwrap(), key("k")).release(ReleaseMode::Background);
    let app = Router::new().route("/", get(|| tokio::time::sleep(ms(400))).route_layer(layer));
    idle.block_on(app.oneshot(Request::new(Body::empty()))).unwrap();
    runtime().block_on(eventually("the release", secs(10), async || store.is_empty()));
}

const MODES: [ReleaseMode; 2] = [ReleaseMode::BeforeResponse, ReleaseMode::Background];

#[tokio::test(start_paused = true)]
async fn next_request_gets_200_if_a_retried_release_finishes_while_it_acquires() {
    let store = ScriptedStore::new();
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect), Act::Slow(ms(5))]);
    store.always(Op::Acquire, Act::LateReply(ms(10)));
    let locker = locker(store, quick());
    for _ in 0..2 {
        assert_eq!(send(&locker, &key("k")).await, StatusCode::OK);
    }
}

#[tokio::test(start_paused = true)]
async fn next_request_is_not_refused_if_the_release_is_not_answered() {
    for mode in MODES {
        let store = ScriptedStore::new();
        store.next(Op::Release, [Act::LoseReply]);
        let locker = locker(store, quick());
        for _ in 0..2 {
            assert_eq!(send_with(mode, &locker, &key("k")).await, StatusCode::OK, "{mode:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_200_while_a_failed_semaphore_release_is_retried() {
    let (store, key) = (ScriptedStore::new(), key("k").at_most(2.try_into().unwrap()));
    let _other = locker(store.clone(), quick()).acquire_unsupervised(&key).await.unwrap();
    tokio::time::sleep(ms(10)).await;
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect), Act::Slow(ms(5))]);
    let locker = locker(store, quick());
    for _ in 0..2 {
        assert_eq!(send(&locker, &key).await, StatusCode::OK);
    }
}

/// Each client sends one request after the other, and one request may wait.
async fn check_clients_fit(key: LockKey, clients: usize) {
    for mode in MODES {
        let locker = locker(ScriptedStore::distant(ms(1)), quick().max_wait(secs(1)).max_waiters(1));
        let layer = LockLayer::new(locker, key.clone()).release(mode);
        let start = Instant::now();
        // Handlers that run at the same time end together.
        let handler = move || tokio::time::sleep(ms(20 - start.elapsed().as_millis() as u64 % 20));
        let app = Router::new().route("/", get(handler).route_layer(layer));
        join_all((0..clients).map(async |_| {
            for number in 0..50 {
                let response = app.clone().oneshot(Request::new(Body::empty())).await.unwrap();
                assert_eq!(response.status(), StatusCode::OK, "{mode:?}, request {number}");
                tokio::time::sleep(ms(1)).await;
            }
        }))
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn lock_being_released_does_not_count_toward_the_wait_queue_limit() {
    check_clients_fit(key("k"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_places_being_released_do_not_count_toward_the_wait_queue_limit() {
    check_clients_fit(key("k").at_most(4.try_into().unwrap()), 4).await;
}

#[tokio::test(start_paused = true)]
async fn back_to_back_requests_on_a_free_semaphore_take_at_most_two_round_trips() {
    let (store, key) = (ScriptedStore::distant(ms(10)), key("k").at_most(100.try_into().unwrap()));
    let locker = locker(store, quick());
    for round_trips in [1, 2, 2] {
        let start = Instant::now();
        assert_eq!(send(&locker, &key).await, StatusCode::OK);
        assert!(start.elapsed() <= ms(20) * round_trips, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_of_a_late_handover_does_not_delete_the_newly_acquired_lock() {
    let store = ScriptedStore::distant(ms(10));
    let locker = locker(store.clone(), quick().max_wait(ms(1))).with_owner(OwnerLabel::new("pod-1").unwrap());
    assert_eq!(send(&locker, &key("k")).await, StatusCode::OK);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    tokio::time::sleep(secs(2)).await;
    let holder = locker.holder(&key("k")).await.unwrap().unwrap();
    assert_eq!(holder.token().unwrap().label(), Some("pod-1"));
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn request_for_a_lock_held_elsewhere_gets_409_in_bounded_time_during_release_retries() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::LoseReply);
    let (ours, theirs) = (locker(store.clone(), quick().command_timeout(ms(100))), locker(store, quick()));
    assert_eq!(send_with(ReleaseMode::BeforeResponse, &ours, &key("k")).await, StatusCode::OK);
    let (_other, start) = (theirs.acquire_unsupervised(&key("k")).await.unwrap(), Instant::now());
    assert_eq!(send(&ours, &key("k")).await, StatusCode::CONFLICT);
    assert!(start.elapsed() <= ms(300), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_503_within_three_command_timeouts_if_the_release_keeps_failing() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Fail(StoreErrorKind::Connect));
    let locker = locker(store, quick().ttl(secs(30)).command_timeout(ms(100)));
    assert_eq!(send(&locker, &key("k")).await, StatusCode::OK);
    let start = Instant::now();
    assert_eq!(send(&locker, &key("k")).await, StatusCode::SERVICE_UNAVAILABLE);
    assert!(start.elapsed() <= ms(300), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_200_after_a_handover_to_a_cancelled_request() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    store.always(Op::Release, Act::Slow(ms(10)));
    store.always(Op::HandOver, Act::Slow(ms(10)));
    let locker = locker(store, quick());
    assert_eq!(send(&locker, &key).await, StatusCode::OK);
    tokio::time::timeout(ms(1), locker.guard_within(&key, secs(1))).await.unwrap_err();
    assert_eq!(send(&locker, &key).await, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn semaphore_clients_get_200_even_if_their_previous_releases_are_still_in_flight() {
    let (store, key) = (ScriptedStore::new(), key("k").at_most(2.try_into().unwrap()));
    store.always(Op::Release, Act::Slow(ms(10)));
    let locker = locker(store, quick().max_wait(secs(1)).max_waiters(0));
    for _ in 0..10 {
        assert_eq!(join_all([send(&locker, &key), send(&locker, &key)]).await, [StatusCode::OK; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn request_waiting_for_the_previous_release_gets_503_when_shutdown_begins() {
    let (store, key) = (ScriptedStore::new(), key("k"));
    store.always(Op::Release, Act::Slow(ms(500)));
    let (locker, start) = (locker(store.clone(), quick()), Instant::now());
    assert_eq!(send(&locker, &key).await, StatusCode::OK);
    let next = async { (send(&locker, &key).await, start.elapsed()) };
    let shutdown = async {
        tokio::time::sleep(ms(10)).await;
        locker.drain(secs(1)).await.unfinished()
    };
    assert_eq!(tokio::join!(next, shutdown), ((StatusCode::SERVICE_UNAVAILABLE, ms(10)), 0));
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_503_not_409_if_the_store_fails_during_the_previous_release() {
    for outage in [Act::Hang, Act::Fail(StoreErrorKind::Connect)] {
        let store = ScriptedStore::new();
        store.next(Op::Acquire, [Act::Do]);
        for op in [Op::Acquire, Op::Release, Op::CleanUp] {
            store.always(op, outage);
        }
        let locker = locker(store, quick().ttl(secs(30)));
        assert_eq!(send(&locker, &key("k")).await, StatusCode::OK);
        assert_eq!(send(&locker, &key("k")).await, StatusCode::SERVICE_UNAVAILABLE, "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn store_that_panics_in_one_release_leaves_no_lock_behind() {
    let store = ScriptedStore::new();
    store.next(Op::Release, [Act::Slow(ms(20)), Act::Panic(ms(10)), Act::Slow(ms(20))]);
    let locker = locker(store.clone(), quick().ttl(secs(600)));
    for name in ["a", "b", "c", "a", "b", "c"] {
        assert_eq!(send(&locker, &key(name)).await, StatusCode::OK, "{name}");
    }
    assert_eq!(locker.drain(secs(5)).await.unfinished(), 0);
    assert!(store.memory().is_empty());
}

/// With `Background`, the next request arrives before the release is sent.
#[tokio::test(start_paused = true)]
async fn client_that_relocks_one_key_nonstop_pauses_for_fairness_at_most_twice_a_second() {
    for (mode, one_way) in MODES.into_iter().flat_map(|mode| [0, 1, 3].map(|millis| (mode, ms(millis)))) {
        let locker = locker(ScriptedStore::distant(one_way), quick().max_wait(secs(1)));
        let layer = LockLayer::new(locker, key("k")).release(mode);
        let app = Router::new().route("/", get(|| tokio::time::sleep(ms(1))).route_layer(layer));
        let (end, mut pauses) = (Instant::now() + secs(2), 0);
        while Instant::now() < end {
            let start = Instant::now();
            let response = app.clone().oneshot(Request::new(Body::empty())).await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);
            pauses += usize::from(start.elapsed() > ms(1) + one_way * 4);
        }
        assert!((3..=4).contains(&pauses), "{pauses} pauses in 2 s: {mode:?}, {one_way:?} one way");
    }
}

#[tokio::test(start_paused = true)]
async fn two_local_clients_of_one_key_pause_for_other_processes_about_twice_a_second() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick().max_wait(secs(1))), key("k"));
    let handler = get(|| tokio::time::sleep(ms(1)));
    let app = Router::new().route("/", handler.route_layer(layer.release(ReleaseMode::Background)));
    join_all([(); 2].map(async |()| {
        for _ in 0..1100 {
            let response = app.clone().oneshot(Request::new(Body::empty())).await.unwrap();
            assert_eq!(response.status(), StatusCode::OK);
        }
    }))
    .await;
    // Each other turn is a handover.
    let pauses = store.count(Op::Acquire) - 1;
    assert!((4..=5).contains(&pauses), "{pauses} pauses in 2.2 s");
}

#[tokio::test(start_paused = true)]
async fn release_denied_by_permissions_is_retried_once_the_permission_is_restored() {
    for mode in MODES {
        let store = ScriptedStore::new();
        store.always(Op::Release, Act::Fail(StoreErrorKind::NoPermission));
        let locker = locker(store.clone(), quick().ttl(secs(30)));
        assert_eq!(send_with(mode, &locker, &key("k")).await, StatusCode::OK);
        tokio::time::sleep(secs(2)).await;
        store.always(Op::Release, Act::Do);
        tokio::time::sleep(ms(500)).await;
        assert_eq!(send_with(mode, &locker, &key("k")).await, StatusCode::OK, "{mode:?}");
    }
}
