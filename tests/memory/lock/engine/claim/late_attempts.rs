//! An attempt that the kernel or a proxy delivers after its connection was given up leaves no lock.

use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, secs};
use test_support::guards::Guards;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, LostReason};

async fn check_is_removed_within_2_s(store: &ScriptedStore) {
    store.deliver_held_back().expect("an attempt");
    assert!(!store.memory().is_empty(), "the late attempt has stored its token");
    eventually("the late token to be removed", secs(2), async || store.memory().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn lock_set_by_a_delayed_acquire_command_is_removed_within_2_s() {
    for delay in [3, 10, 27] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), LockSettings::builder());
        store.next(Op::Acquire, [Act::HoldBack]);
        locker.try_guard(&key("k")).await.unwrap_err();
        sleep(secs(delay)).await;
        check_is_removed_within_2_s(&store).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_of_a_lost_acquire_command_stops_retrying_after_the_ttl() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::HoldBack]);
    locker.try_guard(&key("k")).await.unwrap_err();
    sleep(secs(33)).await;
    let commands = store.commands();
    sleep(secs(60)).await;
    assert_eq!(store.commands(), commands);
}

/// The cleanup removes the token of the second attempt first, which does not show that the first
/// one has arrived.
#[tokio::test(start_paused = true)]
async fn delayed_acquire_command_that_arrives_after_lock_loss_and_cleanup_leaves_no_lock() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder().max_hold(secs(1)));
    store.next(Op::Acquire, [Act::HoldBack]);
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert_eq!(guard.held().lost().await, LostReason::MaxHold);
    drop(guard);
    sleep(secs(3)).await;
    check_is_removed_within_2_s(&store).await;
}

#[tokio::test(start_paused = true)]
async fn two_delayed_acquire_commands_of_one_request_both_leave_no_lock() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(10)));
    store.next(Op::Acquire, [Act::HoldBack, Act::HoldBack]);
    locker.with_lock(&key("k"), async |_| ()).await.unwrap();
    for _ in 0..2 {
        sleep(secs(3)).await;
        check_is_removed_within_2_s(&store).await;
    }
}
