//! A store that does not answer is no evidence of a holder.

use futures_util::future::join_all;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::ms;
use test_support::service::{by_path, done, post, send};
use tokio::time::timeout;
use tower::{Layer, service_fn};
use tower_redis_lock::{AcquireError, LockLayer, LockSettings, Locker, OnStoreError};

fn hang(store: &ScriptedStore) {
    for op in [Op::Acquire, Op::Release, Op::HandOver, Op::CleanUp] {
        store.always(op, Act::Hang);
    }
}

async fn twenty_requests(locker: Locker, policy: OnStoreError) -> Vec<u16> {
    let service = LockLayer::new(locker, by_path).on_store_error(policy).layer(service_fn(async |_| done()));
    join_all((0..20).map(async |_| send(&service, post("/k")).await.status.as_u16())).await
}

#[tokio::test(start_paused = true)]
async fn twenty_requests_for_a_free_key_get_503_or_proceed_if_the_store_hangs() {
    for (policy, status) in [(OnStoreError::default(), 503), (OnStoreError::Proceed, 200)] {
        let store = ScriptedStore::new();
        hang(&store);
        let locker = locker(store, LockSettings::builder().max_wait(ms(200)));
        assert_eq!(twenty_requests(locker, policy).await, [status; 20]);
    }
}

#[tokio::test(start_paused = true)]
async fn twenty_requests_after_a_cancelled_one_get_503_or_proceed_if_the_store_hangs() {
    for (policy, status) in [(OnStoreError::default(), 503), (OnStoreError::Proceed, 200)] {
        let store = ScriptedStore::new();
        hang(&store);
        let locker = locker(store, LockSettings::builder());
        timeout(ms(10), locker.acquire_unsupervised(&key("/k"))).await.unwrap_err();
        assert_eq!(twenty_requests(locker, policy).await, [status; 20]);
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_that_gives_up_behind_a_slow_grant_learns_that_this_process_holds_the_lock() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::LateReply(ms(300)));
    let (locker, key) = (locker(store, LockSettings::builder().max_wait(ms(200))), key("k"));
    let (first, second) = tokio::join!(locker.acquire_unsupervised(&key), locker.acquire_unsupervised(&key));
    assert!(first.is_ok());
    assert!(
        matches!(&second, Err(AcquireError::Contended(holder)) if holder.is_in_this_process()),
        "{second:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn twenty_requests_behind_a_hung_release_get_503_or_proceed() {
    for (policy, status) in [(OnStoreError::default(), 503), (OnStoreError::Proceed, 200)] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), LockSettings::builder());
        let guard = locker.acquire_unsupervised(&key("/k")).await.unwrap();
        hang(&store);
        let (_, statuses) = tokio::join!(guard.release(), twenty_requests(locker, policy));
        assert_eq!(statuses, [status; 20]);
    }
}
