//! Spans with their fields and parents, and events in the context of the request.

use http::StatusCode;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::traced::{Traced, Traces};
use test_support::doubles::{key, locker_builder, owner, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::time::sleep;
use tower::Layer;
use tower::service_fn;
use tower_redis_lock::store::{OwnerToken, StoreErrorKind};
use tower_redis_lock::{LockLayer, Locker};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, Level, Span, info_span};

const HELD_ELSEWHERE: &str = "lock held by another process";
const HELD_HERE: &str = "lock held by this process";
const LOST: &str = "lock lost";
const RELEASE_FAILED: &str = "lock release failed";

fn orders(store: &ScriptedStore) -> Locker {
    locker_builder(store.clone(), quick()).name("orders").owner(owner("us-1")).build().unwrap()
}

fn patient(locker: &Locker) -> Locker {
    locker.with_settings(quick().max_wait(ms(700)).build().unwrap())
}

fn request_span() -> Span {
    info_span!("request", outcome = tracing::field::Empty, reason = tracing::field::Empty)
}

/// Every span and event of a lock names the lock and shows the key as a digest.
#[track_caller]
fn check_names_the_lock(traces: &Traces) {
    assert_eq!(traces.field("lock"), "orders");
    let key = traces.field("key");
    assert!(key.len() == 16 && key.bytes().all(|byte| byte.is_ascii_hexdigit()), "{traces:?}");
}

#[tokio::test(start_paused = true)]
async fn spans_of_a_lock_are_children_of_the_callers_span_and_record_the_outcome() {
    let (store, traced) = (ScriptedStore::new(), Traced::start(LevelFilter::DEBUG));
    let service = LockLayer::new(orders(&store), by_path).layer(service_fn(|_: http::Request<TestBody>| {
        let span = info_span!("handler");
        async { done() }.instrument(span)
    }));
    let answer = send(&service, post("/42")).instrument(request_span()).await;
    assert_eq!(answer.status, StatusCode::OK);

    let acquire = traced.only("lock.acquire");
    check_names_the_lock(&acquire);
    assert_eq!((acquire.level, &acquire.context[..]), (Level::DEBUG, &["request"][..]));
    assert_eq!((acquire.field("outcome"), acquire.field("attempts")), ("acquired", "1"));
    assert_eq!(acquire.field("wait"), "0ns");
    let hold = traced.only("lock.hold");
    check_names_the_lock(&hold);
    assert_eq!((hold.level, &hold.context[..]), (Level::DEBUG, &["request"][..]));
    assert_eq!((hold.field("outcome"), hold.field("reason")), ("released", ""));
    assert_eq!(traced.only("handler").context, ["request"], "not a child of the lock's spans");
    assert!(acquire.has_ended && hold.has_ended && traced.only("request").has_ended);
    assert!(!traced.text().contains("42"), "{}", traced.text());
}

#[tokio::test(start_paused = true)]
async fn refused_request_logs_the_holder_in_the_span_of_its_acquisition() {
    let (store, traced) = (ScriptedStore::new(), Traced::start(LevelFilter::DEBUG));
    let rival = store.rival_takes_as(&key("k"), OwnerToken::labelled(&owner("them-2/req-81")));
    async { orders(&store).try_guard(&key("k")).await.unwrap_err() }.instrument(request_span()).await;

    let event = traced.only(HELD_ELSEWHERE);
    check_names_the_lock(&event);
    assert_eq!((event.level, &event.context[..]), (Level::INFO, &["request", "lock.acquire"][..]));
    assert_eq!(event.field("holder"), format!("{}… them-2/req-81", &rival.as_str()[..8]));
    assert_eq!(event.field("attempts"), "1");
    assert_eq!((event.field("remaining"), event.field("wait")), ("60s", "0ns"));
    let acquire = traced.only("lock.acquire");
    assert_eq!((acquire.field("outcome"), acquire.field("attempts")), ("contended", "1"));
    assert!(acquire.has_ended);
    assert!(!traced.text().contains(rival.as_str()) && !traced.text().contains(&rival.as_str()[..9]));
}

#[tokio::test(start_paused = true)]
async fn refused_waiter_logs_its_wait_and_the_holder() {
    let (store, traced) = (ScriptedStore::new(), Traced::start(LevelFilter::DEBUG));
    let locker = orders(&store);
    let guard = locker.with_owner(owner("req-1")).acquire_unsupervised(&key("k")).await.unwrap();
    patient(&locker).acquire_unsupervised(&key("k")).await.unwrap_err();
    locker.try_guard(&key("k")).await.unwrap_err();

    let events = traced.all(HELD_HERE);
    assert_eq!(events.len(), 2);
    // One line a minute is logged at info.
    assert_eq!([events[0].level, events[1].level], [Level::INFO, Level::DEBUG]);
    for event in &events {
        check_names_the_lock(event);
        assert!(event.field("holder").ends_with("… us-1/req-1"), "{event:?}");
        assert_eq!(event.field("attempts"), "0");
        assert!(!event.field("remaining").is_empty(), "{event:?}");
    }
    let waits = [events[0].field("wait"), events[1].field("wait")];
    assert!(waits[0].starts_with("70") && waits[0].ends_with("ms") && waits[1] == "0ns", "{waits:?}");
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn span_of_an_acquisition_ends_with_the_outcome_if_it_fails_or_is_dropped() {
    let traced = Traced::start(LevelFilter::DEBUG);
    let ends = |outcome: &str, attempts: &str| {
        let last = traced.all("lock.acquire").pop().unwrap();
        assert!(last.has_ended);
        assert_eq!((last.field("outcome"), last.field("attempts")), (outcome, attempts));
    };
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    orders(&store).try_guard(&key("k")).await.unwrap_err();
    ends("error", "1");

    let store = ScriptedStore::new();
    let locker = orders(&store);
    store.rival_takes(&key("k"));
    let waiting = tokio::time::timeout(ms(100), patient(&locker).acquire_unsupervised(&key("k"))).await;
    assert!(waiting.is_err(), "still waiting when it is dropped");
    let dropped = traced.all("lock.acquire").pop().unwrap();
    assert_eq!(dropped.field("outcome"), "cancelled");
    assert_eq!(dropped.field("wait"), "100ms");
    locker.drain(secs(1)).await;
    locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    ends("cancelled", "0");
    assert!(traced.all(HELD_ELSEWHERE).is_empty() && traced.all(HELD_HERE).is_empty(), "{}", traced.text());
}

/// Loses the lock of a request in a way that only the background task notices.
async fn lose_a_lock(traced: &Traced) {
    let store = ScriptedStore::new();
    let locker = orders(&store);
    let request = request_span();
    let guard = locker.acquire_unsupervised(&key("k")).instrument(request.clone()).await.unwrap();
    store.take_over(&key("k"));
    assert!(Span::current().is_none(), "outside of the request's span");
    eventually("the loss to be noticed", secs(10), async || !traced.all(LOST).is_empty()).await;
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn loss_noticed_in_the_background_is_logged_in_the_span_of_the_request() {
    let traced = Traced::start(LevelFilter::DEBUG);
    lose_a_lock(&traced).await;
    let event = traced.only(LOST);
    check_names_the_lock(&event);
    assert_eq!((event.level, &event.context[..]), (Level::WARN, &["request", "lock.hold"][..]));
    assert_eq!((event.field("reason"), event.field("owner")), ("taken_over", "us-1"));
    assert!(!event.field("held_for").is_empty(), "{event:?}");
    assert_eq!(event.field("ttl"), "3s", "a ttl that is too short can be seen");
    let hold = traced.only("lock.hold");
    assert_eq!((hold.field("outcome"), hold.field("reason")), ("skipped", "taken_over"));
    assert!(hold.has_ended);
}

#[tokio::test(start_paused = true)]
async fn loss_found_by_a_background_release_is_logged_in_the_span_of_the_request() {
    let (traced, store) = (Traced::start(LevelFilter::DEBUG), ScriptedStore::new());
    let guard = orders(&store).acquire_unsupervised(&key("k")).instrument(request_span()).await.unwrap();
    store.delete(&key("k"));
    sleep(ms(5)).await;
    drop(guard);
    sleep(secs(1)).await;
    let event = traced.only(LOST);
    check_names_the_lock(&event);
    assert_eq!((event.level, &event.context[..]), (Level::WARN, &["request", "lock.hold"][..]));
    let fields = ["reason", "owner", "held_for", "ttl"].map(|name| event.field(name));
    assert_eq!(fields, ["deleted", "us-1", "5ms", "3s"]);
    assert_eq!(traced.only("lock release failed").context, event.context);
    let hold = traced.only("lock.hold");
    assert_eq!((hold.field("outcome"), hold.field("reason")), ("not_owned", "deleted"));
}

#[tokio::test(start_paused = true)]
async fn loss_is_logged_in_the_span_of_the_request_if_the_span_of_the_lock_is_filtered_out() {
    let traced = Traced::start(LevelFilter::INFO);
    lose_a_lock(&traced).await;
    assert_eq!(traced.only(LOST).context, ["request"]);
    assert!(traced.all("lock.hold").is_empty() && traced.all("lock.acquire").is_empty());
    let request = traced.only("request");
    assert_eq!(request.fields(), [] as [&str; 0], "no field is added to the caller's span");
    assert!(request.has_ended);
}

#[tokio::test(start_paused = true)]
async fn release_that_fails_in_the_background_is_logged_in_the_span_of_the_request() {
    let (store, traced) = (ScriptedStore::new(), Traced::start(LevelFilter::DEBUG));
    let locker = orders(&store);
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect)]);
    let guard = locker.acquire_unsupervised(&key("k")).instrument(request_span()).await.unwrap();
    sleep(ms(250)).await;
    drop(guard);
    eventually("the release to fail", secs(10), async || !traced.all(RELEASE_FAILED).is_empty()).await;
    let event = traced.only(RELEASE_FAILED);
    check_names_the_lock(&event);
    assert_eq!((event.level, &event.context[..]), (Level::WARN, &["request", "lock.hold"][..]));
    assert!(event.field("reason").contains("scripted error"), "{event:?}");
    assert!(event.field("held_for").starts_with("25"), "{event:?}");
    assert_eq!(traced.only("lock.hold").field("outcome"), "error");
}

#[tokio::test(start_paused = true)]
async fn handed_over_lock_is_traced_in_the_span_of_the_receiving_request() {
    let (store, traced) = (ScriptedStore::new(), Traced::start(LevelFilter::DEBUG));
    let locker = patient(&orders(&store));
    let guard = locker.acquire_unsupervised(&key("k")).instrument(info_span!("first")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await }.instrument(info_span!("second"))
    });
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    waiter.end().await.unwrap().release().await.unwrap();
    assert_eq!(store.count(Op::HandOver), 1);
    let contexts: Vec<_> = traced.all("lock.hold").into_iter().map(|hold| hold.context).collect();
    assert_eq!(contexts, [["first"], ["second"]]);
}
