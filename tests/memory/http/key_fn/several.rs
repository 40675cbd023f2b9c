//! Several keys for one request, with the options of the layer.

use std::convert::Infallible;

use axum::body::Body;
use axum::{Json, Router, routing::post};
use futures_util::stream;
use http_body_util::BodyExt;
use test_support::doubles::cancellation::drop_after;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, owner, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::service::{Answer, send};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::telemetry::names::{BYPASSED, HANDLERS_ABORTED, REJECTIONS};
use tower_redis_lock::{
    FromFn, HeldLocks, Keys, LockKey, LockLayer, Locker, OnDisconnect, OnLost, OnStoreError, StoreErrorKind,
};

use super::json;

const BOTH: &str = r#"["b","a"]"#;

fn by_names(locker: Locker) -> LockLayer<FromFn<Body>> {
    LockLayer::from_fn(locker, async |Json(names): Json<Vec<String>>| {
        names.into_iter().map(|name| LockKey::from_parts([name]))
    })
}

fn setup() -> (ScriptedStore, Recorded, LockLayer<FromFn<Body>>) {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    (store.clone(), recorded, by_names(locker(store, quick())))
}

/// Works for 10 s, and answers with its keys.
fn app(locks: LockLayer<FromFn<Body>>) -> Router {
    let handler = async |locks: Option<HeldLocks>| {
        sleep(secs(10)).await;
        locks.iter().flatten().map(|lock| lock.key().to_string()).collect::<String>()
    };
    Router::new().route("/", post(handler).route_layer(locks))
}

fn free(store: &ScriptedStore) -> [bool; 2] {
    ["a", "b"].map(|name| store.is_free(&key(name)))
}

/// Sends a request for both keys, and calls `event` after a second.
async fn send_both(app: &Router, event: impl FnOnce()) -> Answer {
    let later = async {
        sleep(secs(1)).await;
        event();
    };
    tokio::join!(send(app, json("/", BOTH)), later).0
}

#[tokio::test(start_paused = true)]
async fn duplicate_keys_are_locked_once_and_the_handler_sees_them_in_the_given_order() {
    let (store, recorded, locks) = setup();
    let app = app(locks.max_keys(2).request_label(|_| Some(owner("req-1"))));
    assert_eq!(send(&app, json("/", r#"["b","a","b","b"]"#)).await.text, "babb");
    assert_eq!(free(&store), [true; 2]);
    assert!(store.calls(Op::Acquire).iter().all(|call| call.token.label() == Some("req-1")));
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn empty_key_list_empty_key_or_101_keys_get_400_without_a_store_command() {
    let (store, recorded, locks) = setup();
    let app = app(locks.name("batch"));
    let names = |count: u32| format!("{:?}", (0..count).map(|name| name.to_string()).collect::<Vec<_>>());
    for (body, slug) in [("[]", "no-key"), (r#"["a",""]"#, "no-key"), (&names(101), "too-many-keys")] {
        assert_eq!(send(&app, json("/", body)).await.rejection.unwrap().slug(), slug);
    }
    assert_eq!(recorded.sum(REJECTIONS, &[("lock", "batch"), ("status", "400")]), 3.0);
    assert_eq!(store.commands(), 0);
    assert_eq!(send(&app, json("/", &names(100))).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn multi_key_request_gets_409_after_one_shared_max_wait_and_releases_its_keys() {
    let (store, recorded, locks) = setup();
    let locks = locks.max_wait(secs(2)).settings(quick().build().unwrap());
    store.rival_takes(&key("b"));
    for (locks, wait) in [(locks.clone(), secs(2)), (locks.client_timeout(|_| Some(ms(1500))), ms(1350))] {
        let rival = store.rival_takes(&key("a"));
        let start = Instant::now();
        assert_eq!(send_both(&app(locks), || _ = store.free_as(&key("a"), &rival)).await.status, 409);
        assert!((wait..wait + ms(20)).contains(&start.elapsed()), "{:?}", start.elapsed());
        assert_eq!(free(&store), [true, false]);
    }
    assert_eq!(recorded.sum(REJECTIONS, &[("status", "409")]), 2.0);
}

#[tokio::test(start_paused = true)]
async fn losing_either_of_two_locks_stops_the_handler_except_in_notify_mode() {
    for (lost, on_lost, status, aborted) in
        [("a", OnLost::Abort, 500, 1.0), ("b", OnLost::Abort, 500, 1.0), ("a", OnLost::Notify, 200, 0.0)]
    {
        let (store, recorded, locks) = setup();
        let app = app(locks.settings(quick().on_lost(on_lost).build().unwrap()));
        assert_eq!(send_both(&app, || store.delete(&key(lost))).await.status, status);
        // The other key of a stopped handler is left to expire.
        assert_eq!(free(&store), ["a", "b"].map(|name| name == lost || on_lost == OnLost::Notify));
        assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), aborted);
    }
}

#[tokio::test(start_paused = true)]
async fn handler_keeps_all_locks_after_a_disconnect_until_it_ends_or_loses_one() {
    for lost in [None, Some("a"), Some("b")] {
        let (store, recorded, locks) = setup();
        let app = app(locks.on_disconnect(OnDisconnect::RunToEnd));
        timeout(secs(1), send(&app, json("/", BOTH))).await.unwrap_err();
        sleep(secs(5)).await;
        assert_eq!(free(&store), [false; 2]);
        match lost {
            Some(lost) => store.delete(&key(lost)),
            None => sleep(secs(4)).await,
        }
        let bound = if lost.is_some() { quick().build().unwrap().ttl() } else { secs(1) }; // the other key expires
        eventually("both to be free", bound, async || free(&store) == [true; 2]).await;
        assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), f64::from(lost.is_some()));
    }
}

#[tokio::test(start_paused = true)]
async fn stream_holds_all_locks_and_fails_if_one_is_lost() {
    for lost in ["a", "b"] {
        let (store, recorded, locks) = setup();
        let endless = async || Body::from_stream(stream::pending::<Result<String, Infallible>>());
        let app: Router = Router::new().route("/", post(endless).route_layer(locks));
        let body = app.oneshot(json("/", BOTH)).await.unwrap().into_body();
        sleep(secs(5)).await;
        assert_eq!(free(&store), [false; 2]);
        store.delete(&key(lost));
        timeout(secs(2), body.collect()).await.unwrap().unwrap_err();
        recorded.check_settled(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_is_dropped_at_any_poll_leaves_no_lock() {
    for polls in 1..15 {
        let (store, _recorded, locks) = setup();
        store.always(Op::Acquire, Act::PendReply(2));
        store.always(Op::Release, Act::Pend(2));
        drop_after(polls, send(&app(locks.on_disconnect(OnDisconnect::Stop)), json("/", BOTH))).await;
        eventually("both to be free", secs(1), async || free(&store) == [true; 2]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn nested_layers_lock_a_shared_key_once_and_the_handler_sees_the_inner_layers_locks() {
    let recorded = Recorded::start();
    let locker = locker(ScriptedStore::new(), quick());
    let (one, several) = (LockLayer::new(locker.clone(), key("a")), by_names(locker));
    assert_eq!(send(&app(several.clone()).route_layer(one.clone()), json("/", BOTH)).await.text, "ba");
    let count = post(async |locks: HeldLocks| locks.len().to_string());
    let app: Router = Router::new().route("/", count).route_layer(one).route_layer(several);
    assert_eq!(send(&app, json("/", BOTH)).await.text, "1");
    recorded.check_settled(4).await;
}

#[tokio::test(start_paused = true)]
async fn multi_key_request_counts_against_the_concurrency_limit_of_each_key() {
    let (_store, _recorded, locks) = setup();
    let app = app(locks.at_most(2.try_into().unwrap()));
    let status = async |body| send(&app, json("/", body)).await.status.as_u16();
    assert_eq!(tokio::join!(status(BOTH), status(BOTH), status(r#"["b"]"#)), (200, 200, 429));
}

#[tokio::test(start_paused = true)]
async fn handler_runs_without_locks_for_an_excluded_method_fail_open_or_a_key_function_opt_out() {
    let (store, recorded, locks) = setup();
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    assert_eq!(send(&app(locks.clone()), json("/", BOTH)).await.status, 503);
    for (locks, reason) in [
        (locks.clone().methods([]), "disabled"),
        (locks.on_store_error(OnStoreError::Proceed), "fail_open"),
        (LockLayer::from_fn(locker(store, quick()), async || Keys::unlocked()), "no_key"),
    ] {
        let answer = send(&app(locks), json("/", BOTH)).await;
        assert_eq!((answer.status.as_u16(), &*answer.text), (200, ""));
        assert_eq!(recorded.sum(BYPASSED, &[("reason", reason)]), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn endless_key_iterator_is_refused_as_too_many_keys() {
    let entry = |index| if index <= 10_000 { key("a") } else { panic!("entry {index} was built") };
    let locks = LockLayer::from_fn(locker(ScriptedStore::new(), quick()), async move || (0..).map(entry));
    assert_eq!(send(&app(locks), json("/", "")).await.rejection.unwrap().slug(), "too-many-keys");
}

#[tokio::test]
async fn held_locks_collected_from_guards_can_be_passed_to_a_handler_directly() {
    async fn transfer(locks: HeldLocks) -> Vec<String> {
        locks.iter().filter(|held| held.is_held()).map(|held| held.key().to_string()).collect()
    }
    let locker = locker(ScriptedStore::new(), quick());
    let (from, to) = (
        locker.acquire_unsupervised(&key("b")).await.unwrap(),
        locker.acquire_unsupervised(&key("a")).await.unwrap(),
    );
    let locks: HeldLocks = [&from, &to].iter().map(|guard| guard.held().clone()).collect();
    assert_eq!(transfer(locks).await, ["b", "a"]);
}
