//! Renewal of held locks, and detection of their loss.

use std::time::Duration;

use test_support::doubles::Tune;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs, within};
use test_support::running::Running;
use tokio::time::{Instant, advance, sleep};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{LOST, RENEWALS};
use tower_redis_lock::{LockError, LockGuard, LockSettingsBuilder, Locker, LostReason};

const TICK: Duration = ms(2);
/// The TTL of 3 s minus the margin of 1 % and 2 ms.
const DEADLINE: Duration = ms(3000 - 32);

async fn held(store: &ScriptedStore, settings: LockSettingsBuilder) -> (Locker, LockGuard) {
    let locker = locker(store.clone(), settings);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    (locker, guard)
}

async fn lost(guard: &LockGuard) -> (LostReason, Duration) {
    let start = Instant::now();
    let reason = within("the loss", secs(600), guard.held().lost()).await;
    assert!(!guard.held().is_held());
    assert_eq!(guard.held().lost_reason(), Some(reason));
    assert_eq!(guard.held().remaining(), ms(0));
    (reason, start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn lock_is_renewed_for_ten_ttls() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick()).await;
    let end = Instant::now() + secs(30);
    while Instant::now() < end {
        sleep(ms(100)).await;
        assert!(guard.held().is_held());
        assert!(guard.held().remaining() > secs(1), "{:?}", guard.held().remaining());
        assert!(!store.is_free(&key("k")));
    }
    let renewals = store.count(Op::Renew);
    assert!((29..=37).contains(&renewals), "{renewals} renewals in 30 s, one each 0.83 to 1 s");
    assert!(
        store.calls(Op::Renew).iter().all(|call| call.by_keeper),
        "on connections of the background task"
    );
    guard.release().await.unwrap();
    assert_eq!(recorded.sum(RENEWALS, &[("outcome", "renewed")]), renewals as f64);
    assert_eq!(recorded.sum(LOST, &[]), 0.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn released_lock_is_not_renewed() {
    let store = ScriptedStore::new();
    let (locker, guard) = held(&store, quick()).await;
    guard.release().await.unwrap();
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    sleep(secs(30)).await;
    assert_eq!(store.count(Op::Renew), 0);
    assert_eq!(store.count(Op::Release), 2);
}

#[tokio::test(start_paused = true)]
async fn lock_survives_renewal_errors_that_end_before_its_deadline() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick()).await;
    store.always(Op::Renew, Act::Fail(StoreErrorKind::Busy));
    sleep(ms(2900)).await;
    store.always(Op::Renew, Act::Do);
    sleep(secs(6)).await;
    assert!(guard.held().is_held());
    assert!(!store.is_free(&key("k")));
    assert!(recorded.sum(RENEWALS, &[("outcome", "error")]) >= 3.0);
    assert_eq!(recorded.sum(LOST, &[]), 0.0);
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_survives_unanswered_renewals_that_end_before_its_deadline() {
    let store = ScriptedStore::new();
    store.next(Op::Renew, [Act::Hang, Act::LoseReply, Act::Hang]);
    let (_locker, guard) = held(&store, quick()).await;
    sleep(secs(9)).await;
    assert!(guard.held().is_held());
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_that_cannot_be_renewed_is_lost_exactly_at_its_deadline() {
    for act in [Act::Fail(StoreErrorKind::Connect), Act::Hang, Act::LoseReply] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.always(Op::Renew, act);
        let (_locker, guard) = held(&store, quick()).await;
        let (reason, after) = lost(&guard).await;
        assert_eq!(reason, LostReason::Unconfirmed, "{act:?}");
        assert!(after >= DEADLINE && after <= DEADLINE + TICK, "{act:?}: {after:?}, not {DEADLINE:?}");
        assert!(store.count(Op::Renew) >= 3, "{act:?}: retried until the end");

        let commands = store.commands();
        drop(guard);
        sleep(secs(10)).await;
        assert_eq!(store.commands(), commands + 1, "{act:?}: the key may still be ours, so it is released");
        assert_eq!(store.count(Op::Release), 1, "{act:?}");
        assert_eq!(recorded.sum(LOST, &[("reason", "unconfirmed")]), 1.0);
        assert_eq!(recorded.releases("skipped"), 1.0);
        recorded.check_settled(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lease_expiry_is_measured_from_the_last_confirmed_renewal() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, quick()).await;
    sleep(ms(4500)).await;
    store.always(Op::Renew, Act::Hang);
    let confirmed = store.calls(Op::Renew).pop().unwrap().at;
    let (reason, _) = lost(&guard).await;
    let after = confirmed.elapsed();
    assert_eq!(reason, LostReason::Unconfirmed);
    assert!(after >= DEADLINE && after <= DEADLINE + TICK, "{after:?}, not {DEADLINE:?}");
}

#[tokio::test(start_paused = true)]
async fn lease_expiry_is_measured_from_sending_the_renewal_not_from_its_reply() {
    let store = ScriptedStore::new();
    store.next(Op::Renew, [Act::LateReply(ms(1200))]);
    store.always(Op::Renew, Act::Hang);
    let (_locker, guard) = held(&store, quick()).await;
    assert_eq!(lost(&guard).await.0, LostReason::Unconfirmed);
    let after = store.calls(Op::Renew)[0].at.elapsed();
    assert!(after >= DEADLINE && after <= DEADLINE + TICK, "{after:?}, not {DEADLINE:?}");
}

#[tokio::test(start_paused = true)]
async fn renewal_confirmed_after_the_deadline_does_not_restore_the_lock() {
    let store = ScriptedStore::new();
    store.next(Op::Renew, [Act::LateReply(secs(4))]);
    let (_locker, guard) = held(&store, quick()).await;
    assert_eq!(lost(&guard).await.0, LostReason::Unconfirmed);
    sleep(secs(10)).await;
    assert_eq!(guard.held().lost_reason(), Some(LostReason::Unconfirmed));
    assert_eq!(store.count(Op::Renew), 1, "no renewal after a loss");
    assert!(matches!(guard.release().await, Err(LockError::Lost(LostReason::Unconfirmed))));
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_recreate_a_deleted_key() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick()).await;
    sleep(ms(100)).await;
    store.delete(&key("k"));
    let (reason, after) = lost(&guard).await;
    assert_eq!(reason, LostReason::Deleted);
    assert!(after <= secs(1), "{after:?}");
    assert!(store.is_free(&key("k")));
    sleep(secs(10)).await;
    assert!(store.is_free(&key("k")), "and stays free");
    assert_eq!(recorded.sum(LOST, &[("reason", "deleted")]), 1.0);
    assert_eq!(recorded.sum(RENEWALS, &[("outcome", "not_owned")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_extend_the_lock_of_another_owner() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick()).await;
    let rival = store.take_over(&key("k"));
    let (reason, after) = lost(&guard).await;
    assert_eq!(reason, LostReason::TakenOver);
    assert!(after <= secs(1), "{after:?}");
    let commands = store.commands();
    drop(guard);
    sleep(secs(10)).await;
    assert_eq!(store.commands(), commands);
    assert_eq!(store.free_as(&key("k"), &rival), tower_redis_lock::store::Release::Released);
    assert_eq!(recorded.sum(LOST, &[("reason", "taken_over")]), 1.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn process_paused_for_longer_than_the_ttl_finds_its_lock_expired() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick()).await;
    advance(secs(5)).await;
    assert!(!guard.held().is_held(), "the clock shows the expiry");
    assert_eq!(lost(&guard).await, (LostReason::Expired, ms(0)));
    assert_eq!(recorded.sum(LOST, &[("reason", "expired")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn work_is_not_polled_after_a_pause_longer_than_the_ttl() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, quick()).await;
    let work = async {
        // Simulates a suspended machine: no timer fires, and no background task runs.
        let resumed = Instant::now() + secs(5);
        let mut slept = std::pin::pin!(advance(secs(5)));
        std::future::poll_fn(|cx| slept.as_mut().poll(cx)).await;
        panic!("polled {:?} after the machine woke up", resumed.elapsed());
    };
    let result: Result<(), LostReason> = guard.held().run(work).await;
    assert_eq!(result, Err(LostReason::Expired));
}

#[tokio::test(start_paused = true)]
async fn lock_is_lost_after_max_hold() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let (_locker, guard) = held(&store, quick().max_hold(secs(5))).await;
    let (reason, after) = lost(&guard).await;
    assert_eq!(reason, LostReason::MaxHold);
    assert!(after >= secs(5) && after <= secs(5) + TICK, "{after:?}");
    let renewals = store.count(Op::Renew);
    sleep(secs(3)).await;
    assert!(store.is_free(&key("k")), "after max_hold and a ttl at most");
    assert_eq!(store.count(Op::Renew), renewals, "renewal has ended");
    assert_eq!(recorded.sum(LOST, &[("reason", "max_hold")]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn lock_without_renewal_is_lost_after_its_ttl() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, quick().without_renewal()).await;
    let (_, after) = lost(&guard).await;
    assert!(after >= DEADLINE && after <= DEADLINE + TICK, "{after:?}");
    assert_eq!(store.count(Op::Renew), 0);
}

#[tokio::test(start_paused = true)]
async fn lock_loss_noticed_by_many_tasks_is_counted_once_in_metrics() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.always(Op::Renew, Act::Hang);
    let (_locker, guard) = held(&store, quick()).await;
    let views = vec![guard.held().clone(); 20];
    let waiting = views.into_iter().map(|held| Running::start(async move { held.lost().await }));
    let waiting: Vec<_> = waiting.collect();
    for view in waiting {
        assert_eq!(view.end().await, LostReason::Unconfirmed);
    }
    assert!(!guard.held().is_held());
    guard.release().await.unwrap_err();
    sleep(secs(5)).await;
    assert_eq!(recorded.sum(LOST, &[]), 1.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn released_lock_never_reports_a_loss() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, quick()).await;
    let held = guard.held().clone();
    let waiting = Running::start({
        let held = held.clone();
        async move { held.lost().await }
    });
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    sleep(secs(60)).await;
    assert!(!waiting.has_ended());
    assert!(!held.is_held());
    assert_eq!(held.lost_reason(), None);
    assert_eq!(held.remaining(), ms(0));
}

#[tokio::test(start_paused = true)]
async fn fencing_token_is_constant_for_one_holder_and_greater_for_the_next_holder() {
    let store = ScriptedStore::new();
    let (locker, guard) = held(&store, quick()).await;
    let first = guard.held().fencing_token().await.unwrap();
    sleep(secs(10)).await;
    assert_eq!(guard.held().clone().fencing_token().await.unwrap(), first, "renewal does not change it");
    assert_eq!(store.count(Op::Fence), 1);
    guard.release().await.unwrap();

    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert!(guard.held().fencing_token().await.unwrap() > first);
    let late = locker.acquire_unsupervised(&key("other")).await.unwrap();
    store.take_over(&key("other"));
    assert!(matches!(late.held().fencing_token().await, Err(LockError::Lost(_))));

    store.next(Op::Fence, [Act::Fail(StoreErrorKind::NoPermission)]);
    let again = locker.acquire_unsupervised(&key("again")).await.unwrap();
    assert!(matches!(again.held().fencing_token().await, Err(LockError::Store(_))));
    assert!(again.held().fencing_token().await.is_ok(), "the next call succeeds");
}

#[tokio::test(start_paused = true)]
async fn fencing_token_retries_for_a_bounded_time_even_with_a_max_wait_of_zero() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, tower_redis_lock::LockSettings::builder().max_wait(ms(0))).await;
    store.always(Op::Fence, Act::Hang);
    let began = Instant::now();
    assert!(matches!(guard.held().fencing_token().await, Err(LockError::Store(_))));
    assert!((secs(1)..=ms(1500)).contains(&began.elapsed()), "{:?}", began.elapsed());

    store.always(Op::Fence, Act::Do);
    store.next(Op::Fence, [Act::LoseReply, Act::Fail(StoreErrorKind::Loading)]);
    guard.held().fencing_token().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn three_thousand_locks_are_renewed_at_different_times() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let mut guards = Vec::new();
    for number in 0..3000 {
        guards.push(locker.acquire_unsupervised(&key(&format!("k{number}"))).await.unwrap());
    }
    let start = Instant::now();
    sleep(secs(20)).await;
    assert!(guards.iter().all(|guard| guard.held().is_held()));
    assert_eq!(recorded.sum(LOST, &[]), 0.0);

    let mut per_slot = [0_usize; 20 * 20];
    for call in store.calls(Op::Renew) {
        let slot = (call.at - start).as_millis() / 50;
        per_slot[slot as usize] += 1;
    }
    let renewals: usize = per_slot.iter().sum();
    assert!((57_000..=75_000).contains(&renewals), "{renewals} renewals of 3 000 locks in 20 intervals");
    let most = per_slot.iter().max().unwrap();
    assert!(*most <= 1200, "{most} of 3 000 renewals within 50 ms");
    let settled = per_slot[15 * 20..].iter().max().unwrap();
    assert!(*settled <= 450, "{settled} within 50 ms, when 150 are the mean, after 15 intervals");

    guards.clear();
    recorded.check_settled(3000).await;
    assert_eq!(store.count(Op::Release), 3000);
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn lock_lost_to_a_late_renewal_reply_is_released_when_its_guard_is_dropped() {
    let store = ScriptedStore::new();
    store.next(Op::Renew, [Act::LateReply(ms(1))]);
    let (_locker, guard) = held(&store, quick()).await;
    while store.count(Op::Renew) == 0 {
        sleep(ms(1)).await;
    }
    let since_grant = store.calls(Op::Renew)[0].at - store.calls(Op::Acquire)[0].at;
    // The process is paused until the first grant has expired. The renewal was executed, so the key still exists.
    advance(secs(3) - since_grant).await;
    let (reason, _) = lost(&guard).await;
    drop(guard);
    sleep(ms(10)).await;
    assert!(store.is_free(&key("k")));
    assert_eq!(reason, LostReason::Unconfirmed);
}

#[tokio::test(start_paused = true)]
async fn work_is_not_polled_after_a_pause_longer_than_max_hold() {
    let store = ScriptedStore::new();
    let (_locker, guard) = held(&store, quick().max_hold(secs(1))).await;
    let remaining = guard.held().remaining();
    let work = async {
        let mut slept = std::pin::pin!(advance(secs(2)));
        std::future::poll_fn(|cx| slept.as_mut().poll(cx)).await;
        panic!("polled after max_hold");
    };
    let result: Result<(), LostReason> = guard.held().run(work).await;
    assert_eq!(result, Err(LostReason::MaxHold));
    assert_eq!(remaining, secs(1));
}

#[tokio::test(start_paused = true)]
async fn panicking_renewal_is_retried_no_more_often_than_a_failing_renewal() {
    let renewals_until_loss = async |act| {
        let store = ScriptedStore::new();
        store.always(Op::Renew, act);
        let (_locker, guard) = held(&store, quick()).await;
        assert_eq!(lost(&guard).await.0, LostReason::Unconfirmed);
        store.count(Op::Renew)
    };
    let failing = renewals_until_loss(Act::Fail(StoreErrorKind::Busy)).await;
    let panicking = renewals_until_loss(Act::Panic(ms(1))).await;
    assert!((3..=failing * 2).contains(&panicking), "{panicking} renewals, and {failing} with errors");
}

#[tokio::test(start_paused = true)]
async fn fencing_token_is_not_retried_during_a_known_outage() {
    let store = ScriptedStore::new();
    let (locker, guard) = held(&store, tower_redis_lock::LockSettings::builder()).await;
    for op in [Op::Acquire, Op::Fence] {
        store.always(op, Act::Fail(StoreErrorKind::OutOfMemory));
    }
    locker.acquire_unsupervised(&key("other")).await.unwrap_err();
    sleep(secs(1)).await;
    assert!(matches!(guard.held().fencing_token().await, Err(LockError::Store(_))));
    assert_eq!(store.count(Op::Fence), 1);
}
