//! Work that runs has a share of its token, even after a loss. The last share removes the token.

use std::sync::Arc;

use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker, LostReason, OnLost};

/// Its locks are lost after 1 s, and expire after 30 s.
fn losing_locker(store: &ScriptedStore, on_lost: OnLost) -> Locker {
    locker(store.clone(), LockSettings::builder().max_hold(secs(1)).on_lost(on_lost))
}

/// Checks that the token of `k` stays until `last_share` is dropped, and no longer.
async fn check_stays_with<T>(store: &ScriptedStore, last_share: T) {
    sleep(secs(5)).await;
    assert!(!store.is_free(&key("k")), "the token was removed under running work");
    drop(last_share);
    eventually("the token to be removed", secs(1), async || store.is_free(&key("k"))).await;
}

#[tokio::test(start_paused = true)]
async fn lock_past_max_hold_is_not_deleted_until_its_guard_is_dropped() {
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let store = ScriptedStore::new();
        let guard = losing_locker(&store, on_lost).acquire_unsupervised(&key("k")).await.unwrap();
        assert_eq!(guard.held().lost().await, LostReason::MaxHold);
        check_stays_with(&store, guard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn handle_that_outlives_max_hold_keeps_the_lock_in_the_store() {
    let store = ScriptedStore::new();
    let (locker, key) = (losing_locker(&store, OnLost::Notify), key("k"));
    let work = locker.with_lock(&key, async |held| {
        assert_eq!(held.lost().await, LostReason::MaxHold);
        held
    });
    let kept = work.await.unwrap();
    check_stays_with(&store, kept).await;
}

#[tokio::test(start_paused = true)]
async fn handle_that_outlives_a_drain_timeout_keeps_the_lock_in_the_store() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder().on_lost(OnLost::Notify));
    let held = locker.with_lock(&key("k"), async |held| held).await.unwrap();
    assert_eq!(locker.drain(ms(10)).await.unfinished(), 1);
    check_stays_with(&store, held).await;
}

#[tokio::test(start_paused = true)]
async fn detached_cache_fill_keeps_its_token_until_max_hold_has_stopped_it() {
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let (store, gate, alive) = (ScriptedStore::new(), Gate::new(), Arc::new(()));
        let (locker, own_gate, running) =
            (losing_locker(&store, on_lost), gate.clone(), Arc::downgrade(&alive));
        let caller = Running::start(async move {
            let fill = |_held| async move {
                let _alive = alive;
                own_gate.pass().await;
                sleep(secs(5)).await;
                Ok::<_, ()>(())
            };
            locker.single_flight(&key("k"), async || Ok(None), fill).await
        });
        gate.until_started(1).await;
        drop(caller);
        gate.open_for(1);
        eventually("the fill to end", secs(10), async || {
            let has_ended = running.strong_count() == 0;
            assert!(has_ended || !store.is_free(&key("k")), "{on_lost:?}: no token under the fill");
            has_ended
        })
        .await;
        eventually("the token to be removed", secs(1), async || store.is_free(&key("k"))).await;
    }
}
