//! Shutting a locker down.

use test_support::doubles::Tune;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{AcquireError, LockError, LockSettings, Locker, MemoryStore};

#[tokio::test(start_paused = true)]
async fn acquisition_after_shutdown_fails_without_a_command() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let start = Instant::now();
    let report = locker.drain(secs(10)).await;
    assert_eq!((report.unfinished(), start.elapsed()), (0, ms(0)), "nothing to wait for");
    let view = locker.with_name("view").with_settings(LockSettings::default());
    for locker in [locker.clone(), locker, view] {
        assert!(matches!(locker.acquire_unsupervised(&key("k")).await, Err(AcquireError::ShuttingDown)));
        assert!(matches!(locker.try_guard(&key("k")).await, Err(AcquireError::ShuttingDown)));
    }
    assert_eq!(store.commands(), 0);
    recorded.check_settled(6).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_refuses_waiting_acquisitions_immediately() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.rival_takes(&key("k"));
    let locker = locker(store.clone(), quick().max_wait(secs(600)).retry(secs(60), secs(60)));
    let waiters: Vec<_> = (0..5)
        .map(|_| {
            let locker = locker.clone();
            Running::start(async move { locker.acquire_unsupervised(&key("k")).await.map(drop) })
        })
        .collect();
    sleep(ms(10)).await;
    let start = Instant::now();
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    for waiter in waiters {
        assert!(matches!(waiter.end().await, Err(AcquireError::ShuttingDown)));
    }
    assert_eq!(start.elapsed(), ms(0));
    recorded.check_settled(5).await;
}

#[tokio::test(start_paused = true)]
async fn lock_released_during_shutdown_is_not_handed_over_to_a_waiter() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(600)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await }
    });
    sleep(ms(10)).await;
    let (report, released) = tokio::join!(locker.drain(secs(10)), guard.release());
    released.unwrap();
    assert!(matches!(waiter.end().await, Err(AcquireError::ShuttingDown)));
    assert_eq!(report.unfinished(), 0);
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_held_locks_and_pending_releases() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Slow(ms(50)));
    let locker = locker(store.clone(), quick());
    let mut holders = Vec::new();
    for number in 0..20 {
        let guard = locker.acquire_unsupervised(&key(&format!("k{number}"))).await.unwrap();
        holders.push(Running::start(async move {
            sleep(ms(500)).await;
            drop(guard);
        }));
    }
    let start = Instant::now();
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    assert!(start.elapsed() >= ms(550) && start.elapsed() <= ms(600), "{:?}", start.elapsed());
    assert!(store.memory().is_empty());
}

#[tokio::test(start_paused = true)]
async fn acquisitions_are_still_refused_after_the_shutdown_future_is_dropped() {
    let locker = locker(ScriptedStore::new(), quick());
    let _held = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert!(tokio::time::timeout(ms(10), locker.drain(secs(60))).await.is_err());
    assert!(matches!(locker.acquire_unsupervised(&key("other")).await, Err(AcquireError::ShuttingDown)));
}

#[tokio::test(start_paused = true)]
async fn acquiring_a_held_lock_during_shutdown_fails_with_shutting_down() {
    let locker = locker(ScriptedStore::new(), quick().max_wait(secs(1)).max_waiters(0));
    let _held = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert_eq!(locker.drain(ms(10)).await.unfinished(), 1);
    for result in [locker.acquire_unsupervised(&key("k")).await, locker.try_guard(&key("k")).await] {
        assert!(matches!(result, Err(AcquireError::ShuttingDown)), "{result:?}");
    }
    let job = locker.run_once(&key("k"), secs(60), async |_held| Ok::<_, ()>(())).await;
    assert!(
        matches!(job, Err(LockError::Acquire(AcquireError::ShuttingDown))),
        "not a job that another instance runs: {job:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_a_lock_whose_acquisition_completes_during_the_shutdown() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::LateReply(ms(300))]);
    let locker = locker(store.clone(), quick());
    let winner = Running::start({
        let locker = locker.clone();
        async move {
            let guard = locker.acquire_unsupervised(&key("k")).await?;
            sleep(secs(1)).await;
            Ok::<_, AcquireError>(guard.release().await)
        }
    });
    sleep(ms(10)).await;
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    match winner.end().await {
        Ok(released) => released.unwrap(),
        Err(error) => assert!(matches!(error, AcquireError::ShuttingDown), "{error:?}"),
    }
    eventually("the lock to be free", secs(5), async || store.is_free(&key("k"))).await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_counts_a_lock_with_a_hanging_release_as_one_unfinished_lock() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Hang);
    let locker = locker(store.clone(), quick());
    drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
    assert_eq!(locker.drain(ms(100)).await.unfinished(), 1);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_the_release_of_a_lock_past_max_hold() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_hold(secs(1)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let work = Running::start(async move {
        guard.held().lost().await;
        sleep(ms(10)).await;
        drop(guard);
    });
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    assert!(store.is_free(&key("k")));
    work.end().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_counts_both_tokens_of_a_handover_that_gets_no_reply_as_unfinished() {
    let store = ScriptedStore::new();
    for op in [Op::HandOver, Op::Release, Op::CleanUp] {
        store.always(op, Act::Hang);
    }
    let locker = locker(store.clone(), quick().max_wait(secs(600)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await.map(drop) }
    });
    sleep(ms(10)).await;
    drop(guard);
    sleep(ms(10)).await;
    assert_eq!(locker.drain(ms(100)).await.unfinished(), 2);
    assert!(matches!(waiter.end().await, Err(AcquireError::ShuttingDown)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_count_refused_acquisitions_as_unfinished_locks() {
    for round in 0..300 {
        let locker = Locker::new(MemoryStore::new(), "").unwrap();
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        let refused = locker.clone();
        let _refused = Running::start(async move {
            loop {
                let _ = refused.try_guard(&key("other")).await;
                tokio::task::yield_now().await;
            }
        });
        let release = async {
            sleep(ms(1)).await;
            guard.release().await.unwrap();
        };
        let (report, ()) = tokio::join!(locker.drain(secs(10)), release);
        assert_eq!(report.unfinished(), 0, "in round {round}");
    }
}
