//! A token that the store has is removed, even if its request has never seen the grant.

use futures_util::future::join_all;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{sleep, timeout};
use tower_redis_lock::LockSettings;
use tower_redis_lock::store::StoreErrorKind;

#[tokio::test(start_paused = true)]
async fn dropped_guards_are_released_after_an_outage_despite_6000_cancelled_acquisitions() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    let keys: Vec<_> = (0..200).map(|number| key(&format!("held{number}"))).collect();
    let guards = locker.keep_all(&keys).await.unwrap();
    store.always(Op::Acquire, Act::Hang);
    for op in [Op::Release, Op::CleanUp] {
        store.always(op, Act::Fail(StoreErrorKind::Connect));
    }
    let cancelled = async |number| {
        timeout(ms(10), locker.acquire_unsupervised(&key(&format!("k{number}")))).await.is_err()
    };
    assert!(!join_all((0..6000).map(cancelled)).await.contains(&false));
    drop(guards);
    sleep(secs(4)).await;
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Do);
    }
    sleep(secs(3)).await;
    assert_eq!(keys.iter().filter(|key| !store.is_free(key)).count(), 0);
}
