//! A lock that is handed over to a waiter whose future is no longer polled is revoked.

use test_support::doubles::locker;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::eventually::{ms, secs};
use tower_redis_lock::{LockSettings, Locker};

use crate::scenarios::revoke::check_is_revoked;

fn two_instances(store: &ScriptedStore) -> [Locker; 2] {
    [(); 2].map(|()| locker(store.clone(), LockSettings::builder()))
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_past_its_max_wait_does_not_block_another_instance() {
    let [own, other] = two_instances(&ScriptedStore::with_watch());
    check_is_revoked(&own, ms(200), &other, secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_within_its_max_wait_does_not_block_another_instance() {
    let [own, other] = two_instances(&ScriptedStore::with_watch());
    check_is_revoked(&own, secs(60), &other, secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn unpolled_waiter_does_not_block_its_own_process() {
    for max_wait in [ms(200), secs(60)] {
        let own = locker(ScriptedStore::with_watch(), LockSettings::builder());
        check_is_revoked(&own, max_wait, &own, secs(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lock_handed_to_an_unpolled_waiter_is_released_even_if_the_handover_reply_is_lost() {
    let store = ScriptedStore::with_watch();
    store.next(Op::HandOver, [Act::LoseReply]);
    let [own, other] = two_instances(&store);
    check_is_revoked(&own, secs(60), &other, secs(2)).await;
}
