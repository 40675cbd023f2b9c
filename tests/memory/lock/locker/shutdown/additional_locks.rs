//! Which work gets additional locks during a drain.

use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockGuard, LockSettings, Locker};

/// Runs `work` as a task, and begins a drain after 1 s. Checks that both end well, that new work is
/// refused meanwhile, and that no lock is left.
async fn check_ends_during_a_drain<F>(work: impl FnOnce(Locker) -> F)
where
    F: Future<Output = Result<(), AcquireError>> + Send + 'static,
{
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    let task = Running::start(work(locker.clone()));
    let own = locker.clone();
    let new_work = Running::start(async move {
        sleep(ms(1500)).await;
        own.acquire_unsupervised(&key("new")).await
    });
    sleep(secs(1)).await;
    let report = locker.drain(secs(20)).await;
    task.end().await.expect("begun work gets its further lock");
    assert!(matches!(new_work.end().await, Err(AcquireError::ShuttingDown)));
    assert_eq!((report.stopped(), report.unfinished()), (0, 0));
    assert!(store.memory().is_empty());
}

/// Returns when the drain of [`check_ends_during_a_drain`] has begun.
async fn until_draining() {
    sleep(secs(2)).await;
}

/// Acquires a lock inside work that began before the drain, and returns when that work has ended.
async fn guard_from_begun_work(locker: &Locker) -> Result<LockGuard, AcquireError> {
    let work = async |_| {
        until_draining().await;
        locker.acquire_unsupervised(&key("second")).await
    };
    locker.with_lock_scoped(&key("first"), work).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn guard_earns_another_lock_during_a_drain_only_inside_run() {
    check_ends_during_a_drain(async |locker| {
        let (guard, further) = (locker.acquire_unsupervised(&key("first")).await?, key("further"));
        until_draining().await;
        assert!(matches!(locker.acquire_unsupervised(&further).await, Err(AcquireError::ShuttingDown)));
        guard.held().run(locker.acquire_unsupervised(&further)).await.unwrap().map(drop)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn work_under_a_lock_acquired_during_a_drain_can_acquire_more_locks() {
    check_ends_during_a_drain(async |locker| {
        let second = guard_from_begun_work(&locker).await?;
        let further = async move {
            second.held().run(locker.acquire_unsupervised(&key("third"))).await.unwrap().map(drop)
        };
        Running::start(further).end().await
    })
    .await;
}
