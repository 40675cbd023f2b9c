//! A call tries its free keys together, and other callers do not pay for that.

use std::future::pending;
use std::num::NonZeroU8;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::routing::any;
use http::header::RETRY_AFTER;
use test_support::doubles::cancellation::{SLOW, drop_after};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{Tune, key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use test_support::service::{post, send};
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{CALLS, CLEANUPS, CONTENTION, HELD, LOST, WAITING};
use tower_redis_lock::{LockError, LockKey, LockLayer, LockSettings, Locker};

const ROUND_TRIP: Duration = ms(10);

fn distant() -> ScriptedStore {
    ScriptedStore::distant(ROUND_TRIP / 2)
}

fn waiting(store: &ScriptedStore, max_wait: Duration) -> Locker {
    locker(store.clone(), LockSettings::builder().max_wait(max_wait))
}

fn keys(names: &str) -> Vec<LockKey> {
    names.split(' ').map(key).collect()
}

fn numbered(name: &str, count: usize) -> Vec<LockKey> {
    (0..count).map(|number| key(&format!("{name}{number:03}"))).collect()
}

/// Starts a call, which returns how long it waited for its keys.
fn start(locker: &Locker, keys: Vec<LockKey>) -> Running<Result<Duration, LockError>> {
    let (locker, began) = (locker.clone(), Instant::now());
    Running::start(async move { locker.with_locks(&keys, |_| async move { began.elapsed() }).await })
}

async fn round_trips(locker: &Locker, keys: Vec<LockKey>) -> u128 {
    start(locker, keys).end().await.unwrap().as_millis() / ROUND_TRIP.as_millis()
}

#[tokio::test(start_paused = true)]
async fn free_ordinary_keys_take_one_round_trip_for_each_128_if_100_ms_are_left() {
    let semaphore = key("s").at_most(NonZeroU8::new(2).unwrap());
    for (keys, max_wait, expected) in [
        (numbered("k", 2), secs(1), 1),
        (numbered("k", 128), secs(1), 1),
        (numbered("k", 300), secs(1), 3),
        (numbered("k", 3), ms(99), 3),
        // The second batch would begin with 95 ms left.
        (numbered("k", 131), ms(105), 4),
        (vec![key("a"), key("b"), semaphore.clone()], secs(1), 3),
        (vec![key("a"), key("b"), semaphore.places().remove(1)], secs(1), 3),
    ] {
        let (store, recorded, count) = (distant(), Recorded::start(), keys.len());
        assert_eq!(round_trips(&waiting(&store, max_wait), keys).await, expected, "{count}, {max_wait:?}");
        assert_eq!((store.count(Op::Acquire), store.held_keys()), (count, vec![]));
        assert_eq!(recorded.sum(CALLS, &[]), 1.0);
        recorded.check_settled(count).await;
    }
}

/// A process that locks a key nonstop leaves it free twice a second, for other processes.
#[tokio::test(start_paused = true)]
async fn fairness_pause_does_not_make_a_call_acquire_its_keys_one_by_one() {
    let locker = waiting(&distant(), secs(1));
    let mut longest = 0;
    for _ in 0..60 {
        longest = longest.max(round_trips(&locker, numbered("k", 20)).await);
    }
    assert!((2..=6).contains(&longest), "{longest}");
}

#[tokio::test(start_paused = true)]
async fn keys_after_a_busy_one_are_released_and_count_nowhere() {
    // The reply for `d` comes before the refusal of `b`, with it, or long after it.
    for reply_for_d in [ms(1), ms(10), ms(400)] {
        let (store, recorded, logged) = (ScriptedStore::with_watch(), Recorded::start(), Logged::start());
        let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(1)).watch_after(ms(1)));
        let rival = store.rival_takes(&key("b"));
        store.rival_takes(&key("e"));
        store.next(Op::Acquire, [ms(10), ms(10), ms(1), reply_for_d, ms(1)].map(Act::LateReply));
        let call = start(&locker, keys("e d c b a"));
        sleep(ms(3)).await;
        store.delete(&key("c"));
        sleep(ms(10).max(reply_for_d)).await;
        assert_eq!(store.held_keys(), keys("a"), "{reply_for_d:?}");
        let counts = [HELD, WAITING, CONTENTION, CLEANUPS, LOST].map(|name| recorded.sum(name, &[]));
        assert_eq!(counts, [1.0, 1.0, 1.0, 0.0, 0.0]);
        assert_eq!(logged.text(), "");

        store.free_as(&key("b"), &rival);
        let error = call.end().await.unwrap_err();
        assert!(error.is_busy(), "{error:?}");
        assert_eq!(store.held_keys(), []);
        assert_eq!([recorded.acquisitions("acquired"), recorded.sum(CALLS, &[])], [4.0, 1.0]);
        recorded.check_settled(5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_reply_for_a_key_after_the_busy_one_does_not_delay_the_release_of_later_keys() {
    let store = ScriptedStore::new();
    store.rival_takes(&key("a"));
    store.next(Op::Acquire, [ms(1), ms(400), ms(1)].map(Act::LateReply));
    let _call = start(&waiting(&store, secs(1)), keys("a m z"));
    sleep(ms(10)).await;
    assert!(store.is_free(&key("z")));
    sleep(ms(400)).await;
    assert_eq!((store.held_keys(), store.count(Op::CleanUp)), (vec![], 0), "`m` gets an ordinary release");
}

#[tokio::test(start_paused = true)]
async fn tried_keys_do_not_shorten_retry_after() {
    let store = distant();
    let locks = LockLayer::from_fn(waiting(&store, ms(200)), async || keys("a z"));
    let service: Router = Router::new().route("/", any(async || sleep(ms(2500)).await)).route_layer(locks);
    assert_eq!(send(&service, post("/")).await.status, 200);
    store.rival_takes(&key("a"));
    for _ in 0..20 {
        assert_eq!(send(&service, post("/")).await.headers[RETRY_AFTER], "3");
    }
    assert_eq!(store.count(Op::Release) + store.count(Op::CleanUp), 2 + 20, "each request tried `z`");
}

#[tokio::test(start_paused = true)]
async fn attempt_stops_before_a_key_that_this_process_holds_awaits_or_releases() {
    for state in ["holds", "awaits", "releases"] {
        let store = distant();
        let locker = waiting(&store, secs(5));
        store.next(Op::Release, [Act::Slow(ms(400))]);
        if state == "awaits" {
            store.rival_takes(&key("m"));
        }
        let _other = Running::start({
            let locker = locker.clone();
            let work = if state == "holds" { secs(5) } else { secs(0) };
            async move { locker.with_lock(&key("m"), |_| sleep(work)).await }
        });
        sleep(ms(50)).await;
        let _call = start(&locker, keys("a b m z"));
        for elapsed in 1..100 {
            sleep(ms(1)).await;
            assert!(store.is_free(&key("z")), "{state}, after {elapsed} ms");
            assert!(elapsed < 6 || !store.is_free(&key("b")), "{state}: `b` is tried with `a`");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silent_store_fails_the_call_after_max_wait_and_the_first_key_keeps_its_token() {
    for act in [Act::Hang, Act::LoseReply] {
        let store = ScriptedStore::new();
        for op in [Op::Acquire, Op::Release, Op::CleanUp] {
            store.always(op, act);
        }
        let (locker, began) = (waiting(&store, secs(1)), Instant::now());
        let error = start(&locker, keys("a b c")).end().await.unwrap_err();
        assert!(!error.is_busy() && began.elapsed() < ms(1100), "{error:?}, {:?}", began.elapsed());
        let tokens: Vec<_> = store.calls(Op::Acquire).into_iter().map(|call| call.token).collect();
        assert_eq!((tokens.len(), &tokens[3]), (4, &tokens[0]));
        for op in [Op::Acquire, Op::Release, Op::CleanUp] {
            store.always(op, Act::Do);
        }
        sleep(secs(2)).await;
        assert_eq!(store.held_keys(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_acquired_one_by_one_for_5_s_after_any_acquisition_got_a_store_error() {
    let store = distant();
    let locker = waiting(&store, secs(1));
    store.next(Op::Acquire, [Act::Fail(StoreErrorKind::Connect)]);
    locker.with_name("other").with_lock(&key("other"), async |_| {}).await.unwrap();
    sleep(ms(4500)).await;
    assert_eq!(round_trips(&locker, keys("a b c")).await, 3);
    sleep(ms(500)).await;
    assert_eq!(round_trips(&locker, keys("a b c")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn at_most_512_keys_are_tried_or_being_released_after_a_try() {
    for is_first_key_busy in [false, true] {
        let store = distant();
        store.always(Op::Release, Act::Slow(ms(400)));
        store.always(Op::CleanUp, Act::Slow(ms(400)));
        let locker = waiting(&store, secs(5));
        let mut calls = Vec::new();
        for call in 0..20 {
            let keys = numbered(&format!("{call}:"), 100);
            if is_first_key_busy {
                store.rival_takes(&keys[0]);
            }
            calls.push(start(&locker, keys));
            // With the pause, the tried keys of earlier calls have their replies.
            sleep(if is_first_key_busy { ms(15) } else { ms(0) }).await;
        }
        sleep(ms(6)).await;
        // A call that finds no room still sends the attempt for its first key.
        let sent = store.held_keys().len();
        assert!((500..=512 + 20).contains(&sent), "{sent}");
        let results = ends(calls).await;
        assert!(results.iter().all(|result| result.is_ok() != is_first_key_busy), "{results:?}");
        sleep(secs(1)).await;
        assert_eq!(round_trips(&locker, numbered("later", 500)).await, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn hold_at_least_keeps_only_its_own_key_and_a_later_try_leaves_that_key_alone() {
    let store = distant();
    let locker = waiting(&store, secs(1));
    locker.with_locks(&keys("a m z"), async |held| held[1].hold_at_least(secs(10))).await.unwrap();
    for first_key_is_busy in [false, true] {
        let rival = first_key_is_busy.then(|| store.rival_takes(&key("a")));
        assert!(start(&locker, keys("a m z")).end().await.unwrap_err().is_busy());
        if let Some(rival) = rival {
            store.free_as(&key("a"), &rival);
        }
        assert_eq!(store.held_keys(), keys("m"));
    }
    sleep(secs(8)).await;
    assert_eq!(round_trips(&locker, keys("a m z")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn call_that_is_dropped_or_not_polled_during_the_attempt_leaves_no_key() {
    for (act, polls) in SLOW.into_iter().flat_map(|act| (1..8).map(move |polls| (act, polls))) {
        for is_polled_again in [false, true] {
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.next(Op::Acquire, [act, Act::Do, act]);
            let (locker, keys) = (waiting(&store, secs(20)), keys("a b c"));
            let mut call = Box::pin(locker.with_locks(&keys, async |_| {}));
            let has_ended = drop_after(polls, &mut call).await.is_some();
            let call = (is_polled_again && !has_ended).then_some(call);
            sleep(secs(3)).await;
            assert_eq!(store.held_keys(), [], "{act:?}, {polls} polls");
            if let Some(call) = call {
                call.await.unwrap();
            }
            sleep(secs(3)).await;
            assert_eq!(store.held_keys(), [], "{act:?}, {polls} polls");
            let counts = [CALLS, HELD, WAITING, LOST].map(|name| recorded.sum(name, &[]));
            assert_eq!(counts, [1.0, 0.0, 0.0, 0.0], "{act:?}, {polls} polls");
        }
    }
}

/// No renewal and no watch covers a tried key, so its grant must be recent.
#[tokio::test(start_paused = true)]
async fn work_does_not_start_if_a_key_was_taken_over_while_an_earlier_reply_was_late() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::LateReply(ms(400))]);
    let (locker, keys) = (waiting(&store, secs(1)), keys("a z"));
    let mut call = pin!(locker.with_locks(&keys, |_| pending::<()>()));
    timeout(ms(100), &mut call).await.unwrap_err();
    store.take_over(&key("z"));
    assert!(timeout(secs(2), call).await.unwrap().unwrap_err().is_busy());
}
