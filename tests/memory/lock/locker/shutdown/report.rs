//! What a drain waits for, and what it logs.

use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::secs;
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::LockSettings;
use tower_redis_lock::store::StoreErrorKind;

/// Checks that the log has the start of one drain, and then `end`.
#[track_caller]
fn check_logged(logged: &Logged, end: &str) {
    let events = ["locker drains", "locker drained", "locker not drained"];
    // The message follows the target and a colon.
    let event_of = |line: &str| events.into_iter().find(|event| line.contains(&format!(": {event}")));
    let text = logged.text();
    assert_eq!(text.lines().filter_map(event_of).collect::<Vec<_>>(), ["locker drains", end], "{text}");
}

#[tokio::test(start_paused = true)]
async fn drain_logs_before_it_waits_and_when_all_locks_are_released() {
    let (locker, logged) = (locker(ScriptedStore::new(), LockSettings::builder()), Logged::start());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let drain = Running::start(async move { locker.drain(secs(20)).await });
    sleep(secs(1)).await;
    assert_eq!(logged.lines_with("locker drains").len(), 1, "{}", logged.text());
    guard.release().await.unwrap();
    assert_eq!(drain.end().await.unfinished(), 0);
    check_logged(&logged, "locker drained");
}

#[tokio::test(start_paused = true)]
async fn drain_is_logged_as_incomplete_if_a_guard_is_still_held() {
    let (locker, logged) = (locker(ScriptedStore::new(), LockSettings::builder()), Logged::start());
    let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert_eq!(locker.drain(secs(1)).await.unfinished(), 1);
    check_logged(&logged, "locker not drained");
}

#[tokio::test(start_paused = true)]
async fn drain_is_logged_as_incomplete_if_a_release_keeps_failing() {
    let store = ScriptedStore::new();
    let (locker, logged) = (locker(store.clone(), LockSettings::builder()), Logged::start());
    store.always(Op::Release, Act::Fail(StoreErrorKind::Connect));
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    assert_eq!(locker.drain(secs(1)).await.unfinished(), 1);
    check_logged(&logged, "locker not drained");
}

/// The first attempt is held back, the second one gets the lock, and then the key is deleted.
#[tokio::test(start_paused = true)]
async fn drain_removes_or_reports_a_lost_lock_recreated_by_a_delayed_acquire_command() {
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::HoldBack]);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    store.delete(&key("k"));
    guard.held().lost().await;
    store.deliver_held_back().expect("an attempt");
    let report = locker.drain(secs(1)).await;
    assert!(store.memory().is_empty() || report.unfinished() == 1, "a token is stored: {report:?}");
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_delayed_acquire_command_and_removes_its_lock() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::HoldBack]);
    locker.try_guard(&key("k")).await.unwrap_err();
    let drain = Running::start(async move { locker.drain(secs(20)).await });
    sleep(secs(3)).await;
    assert!(!drain.has_ended(), "the attempt may still arrive");
    store.deliver_held_back().expect("an attempt");
    assert_eq!(drain.end().await.unfinished(), 0);
    assert!(store.memory().is_empty());
}
