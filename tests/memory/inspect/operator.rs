//! `Locker::holder` and `Locker::force_release`.

use std::num::NonZeroU8;

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::doubles::Tune;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, locker_builder, prefixed_locker_builder, quick, ready, subscribe};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::store::{OwnerToken, Release, StoreErrorKind};
use tower_redis_lock::telemetry::names::{FORCED_RELEASES, LOST, STORE_OPERATION_DURATION};
use tower_redis_lock::{AcquireError, LockError, LostReason};
use tracing::Subscriber;
use tracing::span::{Attributes, Id};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use super::is_empty;

const OUTCOMES: [&str; 4] = ["released", "missing", "not_owned", "error"];

/// Number of forced releases, by outcome.
fn forced(recorded: &Recorded) -> [f64; 4] {
    OUTCOMES.map(|outcome| recorded.sum(FORCED_RELEASES, &[("outcome", outcome)]))
}

#[tokio::test(start_paused = true)]
async fn holder_query_reports_whether_this_process_holds_the_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    // Without a watch, which would also read the holder.
    let settings = quick().watch_after(secs(60));
    let locker = prefixed_locker_builder(store.clone(), "shop:", settings).build().unwrap();
    assert_eq!(locker.holder(&key("k")).await.unwrap(), None);

    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    // Before its first renewal.
    sleep(ms(300)).await;
    let ours = locker.holder(&key("k")).await.unwrap().unwrap();
    assert_eq!(ours.token(), Some(locker.inspect().held()[0].token()));
    assert_eq!(ours.remaining(), Some(ms(2700)));
    assert!(ours.is_in_this_process());
    guard.release().await.unwrap();

    let rival = store.rival_takes(&key("shop:k"));
    let theirs = locker.holder(&key("k")).await.unwrap().unwrap();
    assert_eq!((theirs.token(), theirs.is_in_this_process()), (Some(&rival), false));
    assert_eq!(theirs.remaining(), Some(secs(60)));

    store.next(Op::Holder, [Act::Fail(StoreErrorKind::Connect)]);
    assert_eq!(locker.holder(&key("k")).await.unwrap_err().kind(), StoreErrorKind::Connect);
    let looks = recorded.sum(&format!("{STORE_OPERATION_DURATION}_count"), &[("operation", "watch")]);
    assert_eq!(looks, 4.0);
}

#[tokio::test(start_paused = true)]
async fn forced_release_stops_the_holders_work_immediately() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let work = Running::start({
        let locker = locker.clone();
        async move { locker.with_lock(&key("k"), |_held| sleep(secs(60))).await }
    });
    eventually("the work to begin", secs(5), async || locker.inspect().held().len() == 1).await;
    let token = locker.inspect().held()[0].token().clone();
    let start = tokio::time::Instant::now();

    assert_eq!(locker.force_release(&key("k"), &token).await.unwrap(), Release::Released);
    assert!(matches!(work.end().await, Err(LockError::Lost(LostReason::Deleted))));
    assert_eq!(start.elapsed(), ms(0));
    assert_eq!(recorded.sum(LOST, &[("reason", "deleted")]), 1.0);
    assert!(store.is_free(&key("k")) && is_empty(&locker));

    assert_eq!(locker.force_release(&key("k"), &token).await.unwrap(), Release::Missing);
    assert_eq!(forced(&recorded), [1.0, 1.0, 0.0, 0.0]);
    recorded.check_settled(1).await;
    assert_eq!(store.count(Op::Release), 2, "the stopped work sends no release");
}

/// Runs code when a lock was acquired and its span is created.
struct AtStartOfHold(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl<S: Subscriber> Layer<S> for AtStartOfHold {
    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: Context<'_, S>) {
        let code = if span.metadata().name() == "lock.hold" { self.0.lock().take() } else { None };
        if let Some(code) = code {
            code();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn inspection_hides_a_lock_until_its_acquisition_is_complete() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let release = {
        let locker = locker.clone();
        move || {
            for held in locker.inspect().held() {
                ready(locker.force_release(&key("k"), held.token())).unwrap();
            }
        }
    };
    let subscriber = tracing_subscriber::registry().with(AtStartOfHold(Mutex::new(Some(Box::new(release)))));
    let _subscribed = subscribe(subscriber);
    let first = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert_eq!(first.held().lost_reason(), None);
    locker.force_release(&key("k"), locker.inspect().held()[0].token()).await.unwrap();
    assert_eq!(first.held().lost_reason(), Some(LostReason::Deleted));
    let second = locker.acquire_unsupervised(&key("k")).await.expect("the lock is free");
    assert_eq!(recorded.sum(LOST, &[("reason", "deleted")]), 1.0);
    drop((first, second));
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn holder_query_and_force_release_accept_an_already_prefixed_key() {
    let locker = prefixed_locker_builder(ScriptedStore::new(), "shop:", quick()).build().unwrap();
    let export = key("export").at_most(NonZeroU8::new(2).unwrap());
    let guards =
        [key("k"), export.clone(), export].map(async |key| locker.acquire_unsupervised(&key).await.unwrap());
    for guard in join_all(guards).await {
        let key = guard.held().key();
        let holder = locker.holder(key).await.unwrap().expect("held");
        assert!(holder.is_in_this_process());
        let release = locker.force_release(key, holder.token().unwrap()).await;
        assert_eq!(release.unwrap(), Release::Released, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn force_release_with_the_key_of_a_full_semaphore_frees_the_given_holder() {
    let locker = prefixed_locker_builder(ScriptedStore::new(), "shop:", quick()).build().unwrap();
    let export = key("export").at_most(NonZeroU8::new(3).unwrap());
    let mut guards = Vec::new();
    for _ in 0..3 {
        assert_eq!(locker.holder(&export).await.unwrap(), None, "a place is free");
        guards.push(locker.acquire_unsupervised(&export).await.unwrap());
        sleep(ms(10)).await;
    }
    for guard in &guards {
        // The one whose lock expires first, as in the error.
        let holder = locker.holder(&export).await.unwrap().expect("full");
        let Err(AcquireError::LimitReached(refused_by)) = locker.try_guard(&export).await else {
            panic!("a fourth holder")
        };
        assert_eq!(holder.token(), refused_by.token());
        let release = locker.force_release(&export, holder.token().unwrap()).await;
        assert_eq!(release.unwrap(), Release::Released);
        assert_eq!(guard.held().lost_reason(), Some(LostReason::Deleted));
        std::mem::forget(locker.acquire_unsupervised(&export).await.unwrap());
    }
    let release = locker.force_release(&export, &OwnerToken::random()).await;
    assert_eq!(release.unwrap(), Release::NotOwned);
}

#[tokio::test(start_paused = true)]
async fn forced_release_wakes_the_next_waiter() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store, quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let token = locker.inspect().held()[0].token().clone();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await.unwrap().release().await }
    });
    eventually("a waiter", secs(5), async || locker.inspect().waiting().len() == 1).await;
    locker.force_release(&key("k"), &token).await.unwrap();
    waiter.end().await.unwrap();
    drop(guard);
    recorded.check_settled(2).await;
}

#[tokio::test(start_paused = true)]
async fn forced_release_with_the_wrong_token_does_not_release_the_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let wrong = OwnerToken::stored("another token").unwrap();
    assert_eq!(locker.force_release(&key("k"), &wrong).await.unwrap(), Release::NotOwned);
    assert!(!store.is_free(&key("k")));
    let elsewhere = locker.inspect().held()[0].token().clone();
    assert_eq!(locker.force_release(&key("other"), &elsewhere).await.unwrap(), Release::Missing);
    assert!(guard.held().is_held(), "of that key only");
    assert_eq!(forced(&recorded), [0.0, 1.0, 1.0, 0.0]);
    guard.release().await.unwrap();
}

/// The lock was already deleted or taken over when the forced release was sent.
#[tokio::test(start_paused = true)]
async fn late_forced_release_still_reports_the_loss_to_the_holder() {
    for (taken_over, expected) in [(true, LostReason::TakenOver), (false, LostReason::Deleted)] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), quick());
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        let token = locker.inspect().held()[0].token().clone();
        if taken_over {
            store.take_over(&key("k"));
        } else {
            store.delete(&key("k"));
        }
        assert_ne!(locker.force_release(&key("k"), &token).await.unwrap(), Release::Released);
        assert_eq!(guard.held().lost_reason(), Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn forced_release_that_fails_or_is_dropped_is_counted_as_an_error() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let token = locker.inspect().held()[0].token().clone();
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect), Act::Hang]);
    let error = locker.force_release(&key("k"), &token).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect);
    let forced_release = Running::start({
        let (locker, token) = (locker.clone(), token.clone());
        async move { locker.force_release(&key("k"), &token).await }
    });
    eventually("the command to be sent", secs(5), async || store.count(Op::Release) == 2).await;
    drop(forced_release);
    eventually("it to be counted", secs(5), async || forced(&recorded)[3] == 2.0).await;
    assert!(guard.held().is_held(), "an error is no proof of a loss");
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn forced_release_counter_starts_at_zero_for_each_outcome() {
    let recorded = Recorded::start();
    let locker = locker(ScriptedStore::new(), quick());
    locker.register_metrics();
    for outcome in OUTCOMES {
        let labels = [("lock", "default"), ("outcome", outcome)];
        assert_eq!(recorded.metrics().value(FORCED_RELEASES, &labels), 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn each_forced_release_is_logged_without_key_and_token() {
    let logged = Logged::start();
    let store = ScriptedStore::new();
    let locker = locker_builder(store.clone(), quick()).name("orders").build().unwrap();
    let token = store.rival_takes(&key("secret"));
    locker.force_release(&key("secret"), &token).await.unwrap();
    for _ in 0..20 {
        locker.force_release(&key("secret"), &token).await.unwrap();
    }
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect)]);
    locker.force_release(&key("secret"), &token).await.unwrap_err();

    let text = logged.text();
    let forced = logged.lines_with("lock released by force");
    assert_eq!(forced.len(), 22, "{text}");
    for (line, outcome) in [(&forced[0], "released"), (&forced[1], "missing"), (&forced[21], "error")] {
        assert!(line.contains("WARN") && line.contains("lock=\"orders\""), "{line}");
        assert!(line.contains(&format!("outcome=\"{outcome}\"")), "{line}");
    }
    assert!(forced[21].contains("connect: scripted error"), "{}", forced[21]);
    assert!(!text.contains("secret") && !text.contains(token.as_str()), "{text}");
}
