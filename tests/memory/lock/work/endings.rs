//! The table of entry points and endings, for work that never ends by itself.
//!
//! The work takes one item a second from a source. The witnesses are that source and the store.
//! `tests/recipes/cut_work.rs` has the same table for work whose `COMMIT` is in flight.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use axum::body::Body;
use axum::routing::{MethodRouter, post};
use futures_util::stream::unfold;
use futures_util::{FutureExt, Stream, StreamExt};
use http_body_util::BodyExt;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{HeldLocks, LockError, LockLayer, LockSettings, Locker, OnDisconnect};

use super::cut::TTL;

/// Counts the items that it has given away.
#[derive(Clone, Default)]
struct Source(Arc<AtomicU64>);

impl Source {
    fn items(self) -> impl Stream<Item = Result<&'static str, Infallible>> {
        unfold(self, async |source| {
            sleep(secs(1)).await;
            source.0.fetch_add(1, SeqCst);
            Some((Ok("item"), source))
        })
    }
}

async fn request(route: MethodRouter) {
    drop(route.oneshot(service::post("/")).await.unwrap().into_body().collect().await);
}

async fn enter(entry: &'static str, locker: Locker, source: Source) {
    let (k, locks) = (key("own"), LockLayer::new(locker.clone(), key("own")));
    let work = source.clone().items().count().map(|_| Ok::<_, ()>(())).boxed().shared();
    let stream = post(async move || Body::from_stream(source.items()));
    match entry {
        "handler" => request(post(async move || work.await).layer(locks)).await,
        "stream" => request(stream.layer(locks)).await,
        "stream with Stop" => request(stream.layer(locks.on_disconnect(OnDisconnect::Stop))).await,
        "with_lock" => drop(locker.with_lock(&k, |_| work).await),
        "with_locks" => drop(locker.with_locks(&[k, key("second")], |_| work).await),
        "streamed" => {
            let start = async |locks: HeldLocks| locks.stream(|_: UnboundedSender<()>| work.map(|_| Ok(())));
            drop(locker.with_locks(&[k], start).await.unwrap().collect::<Vec<Result<_, LockError>>>().await);
        }
        "with_lock_scoped" => drop(locker.with_lock_scoped(&k, |_| work).await),
        "run_once" => drop(locker.run_once(&k, secs(0), |_| work).await),
        "fill" => drop(locker.single_flight(&k, || async { Ok(None) }, |_| work).await),
        "scoped fill" => drop(locker.single_flight_scoped(&k, || async { Ok(None) }, |_| work).await),
        _ => unreachable!("{entry}"),
    }
}

/// What follows the ending, each in seconds or items.
#[derive(Debug, Default)]
struct Aftermath {
    items_taken: u64,
    own_key_busy: u64,
    outer_key_busy: u64,
    /// The key of another future in the caller's task.
    other_key_busy: u64,
}

/// The ending comes 1.5 s after the start.
async fn aftermath(entry: &'static str, place: &'static str, ending: &'static str) -> Aftermath {
    // Without a watch, only a renewal would notice the loss.
    let store = if ending == "key is lost" { ScriptedStore::with_watch() } else { ScriptedStore::new() };
    let source = Source::default();
    let locker = locker(store.clone(), LockSettings::builder());
    let limited = locker.with_settings(LockSettings::builder().max_hold(ms(1500)).build().unwrap());
    let work = enter(entry, if ending == "max_hold" { limited } else { locker.clone() }, source.clone());
    let patience = if ending == "caller leaves" { ms(1500) } else { secs(60) };
    let work = async move { drop(timeout(patience, work).await) };
    let _task = Running::start(async move {
        let guard = locker.acquire_unsupervised(&key("other")).await.unwrap();
        let call = async {
            match place {
                "alone" => work.await,
                _ => drop(locker.with_lock(&key("outer"), |_| work).await),
            }
        };
        tokio::join!(call, sleep(ms(1550)).map(|()| drop(guard)))
    });
    sleep(ms(1500)).await;
    if ending == "key is lost" {
        store.delete(&key("own"));
    }
    sleep(ms(100)).await;
    let (before, mut result) = (source.0.load(SeqCst), Aftermath::default());
    while !store.held_keys().is_empty() {
        result.own_key_busy += u64::from(!store.is_free(&key("own")));
        result.outer_key_busy += u64::from(!store.is_free(&key("outer")));
        result.other_key_busy += u64::from(!store.is_free(&key("other")));
        sleep(secs(1)).await;
    }
    sleep(TTL).await;
    Aftermath { items_taken: source.0.load(SeqCst) - before, ..result }
}

#[derive(Clone, Copy)]
enum Key {
    /// The key is free while the work still runs.
    NotKept,
    /// The key is free as soon as the work stops.
    Freed,
    /// The key expires, a TTL after its last renewal.
    Expires,
}
use Key::{Expires, Freed, NotKept};

/// The entry, its place, the ending, for how many seconds the work goes on, its key, and the key around it.
#[rustfmt::skip]
const TABLE: &[(&str, &str, &str, u64, Key, Key)] = &[
    ("handler",          "alone",  "caller leaves",  298, Expires, NotKept),
    ("handler",          "nested", "caller leaves",  298, Expires, Expires),
    ("stream",           "alone",  "caller leaves",    0, Expires, NotKept),
    ("stream",           "nested", "caller leaves",    0, Expires, Expires),
    ("stream with Stop", "nested", "caller leaves",    0, Freed,   NotKept),
    ("with_lock",        "alone",  "caller leaves", 3598, Expires, NotKept),
    ("with_lock",        "nested", "caller leaves",   30, Expires, Expires),
    ("with_locks",       "alone",  "caller leaves", 3598, Expires, NotKept),
    ("with_locks",       "nested", "caller leaves",   30, Expires, Expires),
    ("streamed",         "alone",  "caller leaves", 3598, Expires, NotKept),
    ("streamed",         "nested", "caller leaves", 3598, Expires, Expires),
    ("streamed",         "nested", "max_hold",         0, Expires, Expires),
    ("streamed",         "nested", "key is lost",      0, Freed,   Expires),
    ("with_lock_scoped", "nested", "caller leaves",    0, Expires, Expires),
    ("run_once",         "nested", "caller leaves", 3598, Expires, Expires),
    ("fill",             "alone",  "caller leaves",   30, Freed,   NotKept),
    ("fill",             "nested", "caller leaves",   30, Freed,   NotKept),
    ("scoped fill",      "nested", "caller leaves",    0, Freed,   NotKept),
    ("handler",          "nested", "max_hold",         0, Expires, Expires),
    ("stream",           "alone",  "max_hold",         0, Expires, NotKept),
    ("with_lock",        "nested", "max_hold",         0, Expires, Expires),
    ("fill",             "nested", "max_hold",         0, Freed,   NotKept),
    ("handler",          "nested", "key is lost",      0, Freed,   Expires),
    ("stream",           "alone",  "key is lost",      0, Freed,   NotKept),
    ("with_lock",        "nested", "key is lost",      0, Freed,   Expires),
    ("fill",             "nested", "key is lost",      0, Freed,   NotKept),
];

#[tokio::test(start_paused = true)]
async fn each_ending_stops_endless_work_at_its_limit_and_affects_no_other_key() {
    let mut wrong = Vec::new();
    for &(entry, place, ending, goes_on, own, outer) in TABLE {
        let seen = aftermath(entry, place, ending).await;
        let is_busy_for = |key: Key, seconds: u64| match key {
            NotKept => seconds == 0,
            Freed => seconds == goes_on,
            Expires => (goes_on + TTL.as_secs() / 2..=goes_on + TTL.as_secs() + 1).contains(&seconds),
        };
        let keys_fit = is_busy_for(own, seen.own_key_busy) && is_busy_for(outer, seen.outer_key_busy);
        if !keys_fit || seen.items_taken != goes_on || seen.other_key_busy != 0 {
            wrong.push(format!("{entry}, {place}, {ending}: {seen:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
