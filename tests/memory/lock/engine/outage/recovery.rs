//! During an outage of the store, acquisitions fail immediately. They succeed again when it has
//! ended.

use std::convert::Infallible;

use test_support::doubles::cancellation::drop_after;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{Tune as _, key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, sleep_until};
use tower_redis_lock::store::{MemoryStore, StoreErrorKind};
use tower_redis_lock::{AcquireError, KeeperMode, LockSettings, Locker};

fn is_outage<T>(result: &Result<T, AcquireError>) -> bool {
    matches!(result, Err(AcquireError::Store(error)) if error.is_outage())
}

#[tokio::test(start_paused = true)]
async fn acquire_succeeds_one_second_after_a_single_store_timeout() {
    for elapsed in (1000..1200).step_by(10) {
        let store = ScriptedStore::new();
        store.next(Op::Acquire, [Act::Hang]);
        let locker = locker(store, quick().command_timeout(ms(450)));
        let start = Instant::now();
        assert!(locker.acquire_unsupervised(&key("k")).await.is_err());
        sleep_until(start + ms(elapsed)).await;
        let result = locker.acquire_unsupervised(&key("k")).await;
        assert!(result.is_ok(), "{elapsed} ms after the failure: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_timeout_is_not_an_outage_error_if_the_store_answered_another_request() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::Fail(StoreErrorKind::Connect), Act::Slow(ms(400))]);
    let locker = locker(store, quick().retry(ms(10), ms(10)));
    let name = key("k");
    let first = locker.guard_within(&name, secs(1));
    let second = async {
        sleep(ms(20)).await;
        locker.guard_within(&name, ms(200)).await
    };
    let other = async {
        sleep(ms(50)).await;
        locker.acquire_unsupervised(&key("other")).await
    };
    let (first, second, other) = tokio::join!(first, second, other);
    assert!(first.is_ok() && other.is_ok(), "{first:?} {other:?}");
    assert!(second.is_err() && !is_outage(&second), "{second:?}");
}

#[test]
fn acquisitions_recover_after_the_runtime_that_noticed_the_outage_has_ended() {
    let one_thread = || Builder::new_current_thread().enable_all().build().unwrap();
    // The runtime ends immediately, or while the store is probed in the background.
    for ends_after in [ms(0), ms(150)] {
        let store = ScriptedStore::over(MemoryStore::new());
        store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
        let settings = LockSettings::builder().max_wait(ms(0)).build().unwrap();
        let builder = Locker::builder(store.clone(), "").settings(settings);
        let locker = builder.keeper(KeeperMode::Task).build().unwrap();
        one_thread().block_on(async {
            assert!(locker.acquire_unsupervised(&key("k")).await.is_err());
            sleep(ends_after).await;
        });
        store.always(Op::Acquire, Act::Do);
        std::thread::sleep(ms(1100));
        one_thread().block_on(async {
            let is_usable = async || locker.acquire_unsupervised(&key("k")).await.is_ok();
            eventually("the store to be used again", secs(15), is_usable).await;
        });
    }
}

#[tokio::test(start_paused = true)]
async fn job_is_run_once_after_an_outage_that_is_shorter_than_max_wait() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    assert!(locker.guard_within(&key("other"), secs(2)).await.is_err());
    let back = async {
        sleep(secs(1)).await;
        store.always(Op::Acquire, Act::Do);
    };
    let name = key("k");
    let job = locker.run_once(&name, secs(60), async |_held| Ok::<_, Infallible>(()));
    let (result, ()) = tokio::join!(job, back);
    assert_eq!(result.unwrap(), Ok(true));
}

#[tokio::test(start_paused = true)]
async fn missing_release_permission_refuses_new_locks_without_counting_as_an_outage() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    store.always(Op::Release, Act::Fail(StoreErrorKind::NoPermission));
    assert!(locker.acquire_unsupervised(&key("first")).await.unwrap().release().await.is_err());
    sleep(secs(2)).await;
    let result = locker.acquire_unsupervised(&key("k")).await;
    // So `OnStoreError::Proceed` does not apply: another process may hold the lock.
    assert!(matches!(&result, Err(AcquireError::Store(error)) if !error.is_outage()), "{result:?}");
    assert!(store.is_free(&key("k")));
    store.always(Op::Release, Act::Do);
    sleep(ms(250)).await;
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
}

/// Their cleanups repeat their commands until the store answers.
#[tokio::test(start_paused = true)]
async fn acquire_succeeds_1_s_after_an_outage_despite_thousands_of_cancelled_requests() {
    let store = ScriptedStore::new();
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Hang);
    }
    let locker = locker(store.clone(), quick().ttl(secs(600)));
    for _ in 0..8 {
        for number in 0..1000 {
            drop_after(1, locker.acquire_unsupervised(&key(&number.to_string()))).await;
        }
        sleep(secs(1)).await;
    }
    for _ in 0..10 {
        locker.acquire_unsupervised(&key("k")).await.unwrap_err();
        sleep(ms(200)).await;
    }
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Do);
    }
    sleep(secs(1)).await;
    locker.acquire_unsupervised(&key("k")).await.expect("the store works").release().await.unwrap();
}
