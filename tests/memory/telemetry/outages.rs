//! What the log says about an outage of the store.

use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::secs;
use tokio::time::sleep;
use tower_redis_lock::store::StoreErrorKind;

#[tokio::test(start_paused = true)]
async fn outage_is_logged_once_even_if_a_single_command_has_just_failed_in_the_same_way() {
    let (store, logged, failure) =
        (ScriptedStore::new(), Logged::start(), Act::Fail(StoreErrorKind::Timeout));
    let locker = locker(store.clone(), quick());
    store.next(Op::Release, [failure]);
    locker.with_lock(&key("k"), async |_| ()).await.unwrap();
    sleep(secs(5)).await;
    assert_eq!(logged.lines_with("lock store failed").len(), 1);

    store.always(Op::Acquire, failure);
    locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    sleep(secs(20)).await;
    assert_eq!(logged.lines_with("lock store failed").len(), 2, "{}", logged.text());
}
