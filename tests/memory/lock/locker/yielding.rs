//! A call that fails without waiting lets other tasks run.

use futures_util::FutureExt;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::secs;
use test_support::guards::Guards;
use tokio::time::sleep;
use tower_redis_lock::Locker;
use tower_redis_lock::store::StoreErrorKind;

fn check_all_yield(locker: &Locker) {
    let (k, work) = (key("k"), async |_| Ok::<_, ()>(()));
    assert!(locker.acquire_unsupervised(&k).now_or_never().is_none());
    assert!(locker.try_guard(&k).now_or_never().is_none());
    assert!(locker.keep_all(&[key("k")]).now_or_never().is_none());
    assert!(locker.with_lock(&k, work).now_or_never().is_none());
    assert!(locker.run_once(&k, secs(1), work).now_or_never().is_none());
    assert!(locker.single_flight(&k, async || Ok(None), work).now_or_never().is_none());
    assert!(locker.run_as_leader(&k, async |_| Err("failed")).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn lock_calls_yield_to_the_runtime_on_contention_outage_and_shutdown() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    check_all_yield(&locker);
    guard.release().await.unwrap();

    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    sleep(secs(2)).await;
    check_all_yield(&locker);

    locker.drain(secs(1)).await;
    check_all_yield(&locker);
}
