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
        own.acquire(&key("new")).await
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
        locker.acquire(&key("second")).await
    };
    locker.with_lock_scoped(&key("first"), work).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn guard_owner_can_acquire_more_locks_during_a_drain_after_its_helper_task_ends() {
    check_ends_during_a_drain(async |locker| {
        let guard = locker.acquire(&key("first")).await?;
        let held = guard.held().clone();
        Running::start(async move { held.run(async {}).await }).end().await.unwrap();
        until_draining().await;
        locker.acquire(&key("further")).await.map(drop)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn guard_owner_and_its_helper_task_can_both_acquire_more_locks_during_a_drain() {
    check_ends_during_a_drain(async |locker| {
        let guard = locker.acquire(&key("first")).await?;
        let (held, own) = (guard.held().clone(), locker.clone());
        let helper = Running::start(async move {
            let work = async {
                until_draining().await;
                own.acquire(&key("of-helper")).await.map(drop)
            };
            held.run(work).await.unwrap()
        });
        until_draining().await;
        locker.acquire(&key("of-task")).await.map(drop)?;
        helper.end().await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn work_under_a_lock_acquired_during_a_drain_can_acquire_more_locks() {
    check_ends_during_a_drain(async |locker| {
        let second = guard_from_begun_work(&locker).await?;
        let further =
            async move { second.held().run(locker.acquire(&key("third"))).await.unwrap().map(drop) };
        Running::start(further).end().await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn task_with_a_guard_acquired_during_a_drain_can_acquire_more_locks() {
    check_ends_during_a_drain(async |locker| {
        let _second = guard_from_begun_work(&locker).await?;
        locker.acquire(&key("third")).await.map(drop)
    })
    .await;
}
