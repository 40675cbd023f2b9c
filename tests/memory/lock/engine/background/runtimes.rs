//! Locks whose runtime ends or is blocked, in real time.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_support::doubles::key;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::process::output_of;
use tokio::runtime::{Builder, Runtime};
use tower_redis_lock::store::MemoryStore;
use tower_redis_lock::{KeeperMode, LockGuard, LockSettings, Locker};

const TTL: Duration = secs(3);

fn locker_with_keeper(store: &MemoryStore, keeper: KeeperMode) -> Locker {
    builder_on(store.clone(), "lock:", ttl_and_wait(TTL, ms(0))).keeper(keeper).build().unwrap()
}

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn until_free(store: &MemoryStore) {
    one_thread().block_on(eventually("the lock to be free", secs(5), async || store.is_empty()));
}

/// Acquires a lock that does not expire during the test.
fn acquire_long(locker: &Locker, runtime: &Runtime) -> LockGuard {
    let locker = locker.with_settings(LockSettings::default());
    runtime.block_on(locker.acquire_unsupervised(&key("k"))).unwrap()
}

#[test]
fn guard_dropped_on_a_thread_without_a_runtime_releases_its_lock() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Thread);
    let guard = acquire_long(&locker, &one_thread());
    std::thread::spawn(move || drop(guard)).join().expect("no panic in the drop");
    until_free(&store);
}

#[tokio::test]
async fn guard_dropped_outside_a_runtime_releases_its_lock_without_a_background_thread() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Task).with_settings(LockSettings::default());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    std::thread::spawn(move || drop(guard)).join().expect("no panic in the drop");
    eventually("the lock to be free", secs(5), async || store.is_empty()).await;
}

#[test]
fn guard_dropped_after_its_runtime_ended_releases_its_lock() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Thread);
    let runtime = one_thread();
    let guard = acquire_long(&locker, &runtime);
    drop(runtime);
    assert!(guard.held().is_held());
    drop(guard);
    until_free(&store);
}

#[test]
fn guard_dropped_after_its_runtime_ended_does_not_panic_without_a_background_thread() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Task);
    let runtime = one_thread();
    let guard = acquire_long(&locker, &runtime);
    drop(runtime);
    drop(guard);
    assert!(!store.is_empty(), "no runtime can release it");
    // The next runtime that acquires a lock finishes the release.
    let runtime = one_thread();
    runtime.block_on(async {
        let other = locker.acquire_unsupervised(&key("other")).await.unwrap();
        eventually("the first lock to be free", secs(5), async || store.len() == 1).await;
        other.release().await.unwrap();
    });
    assert!(store.is_empty());
}

#[test]
fn shutdown_releases_a_lock_dropped_after_its_runtime_ended_without_a_background_thread() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Task);
    let runtime = one_thread();
    let guard = acquire_long(&locker, &runtime);
    drop(runtime);
    drop(guard);
    let report = one_thread().block_on(locker.drain(secs(5)));
    assert_eq!((report.unfinished(), store.len()), (0, 0));
}

#[test]
fn new_runtime_acquires_a_lock_dropped_after_its_runtime_ended_without_a_background_thread() {
    let locker = locker_with_keeper(&MemoryStore::new(), KeeperMode::Task);
    let runtime = one_thread();
    let guard = acquire_long(&locker, &runtime);
    drop(runtime);
    drop(guard);
    drop(one_thread().block_on(locker.guard_within(&key("k"), secs(5))).unwrap());
}

#[test]
fn release_task_interrupted_by_runtime_shutdown_resumes_on_a_new_runtime() {
    let store = ScriptedStore::over(MemoryStore::new());
    store.next(Op::Release, [Act::Hang]);
    let locker = Locker::builder(store.clone(), "").keeper(KeeperMode::Task).build().unwrap();
    let runtime = one_thread();
    runtime.block_on(async {
        drop(locker.acquire_unsupervised(&key("k")).await.unwrap());
        eventually("the release to be sent", secs(5), async || store.count(Op::Release) == 1).await;
    });
    drop(runtime);
    drop(one_thread().block_on(locker.guard_within(&key("k"), secs(5))).unwrap());
}

#[test]
fn cleanup_task_interrupted_by_runtime_shutdown_resumes_on_a_new_runtime() {
    let store = ScriptedStore::over(MemoryStore::new());
    store.next(Op::Acquire, [Act::LoseReply]);
    store.next(Op::CleanUp, [Act::Hang]);
    let settings = LockSettings::builder().max_wait(ms(0)).build().unwrap();
    let locker =
        Locker::builder(store.clone(), "").settings(settings).keeper(KeeperMode::Task).build().unwrap();
    let runtime = one_thread();
    runtime.block_on(async {
        locker.acquire_unsupervised(&key("k")).await.unwrap_err();
        eventually("the cleanup to be sent", secs(5), async || store.count(Op::CleanUp) == 1).await;
    });
    drop(runtime);
    drop(one_thread().block_on(locker.guard_within(&key("k"), secs(5))).unwrap());
}

#[test]
fn guard_owned_by_a_task_releases_its_lock_when_the_runtime_is_dropped() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Thread).with_settings(LockSettings::default());
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (inside, is_inside) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        inside.send(()).unwrap();
        std::future::pending::<()>().await;
    });
    is_inside.recv().unwrap();
    assert_eq!(store.len(), 1);
    drop(runtime);
    until_free(&store);
}

#[test]
fn lock_is_still_renewed_and_released_after_the_last_locker_was_dropped() {
    let store = MemoryStore::new();
    let runtime = one_thread();
    let guard = {
        let locker = locker_with_keeper(&store, KeeperMode::Thread);
        runtime.block_on(locker.acquire_unsupervised(&key("k"))).unwrap()
    };
    std::thread::sleep(TTL * 2);
    assert!(guard.held().is_held(), "the background thread still renews");
    drop(guard);
    until_free(&store);
}

/// Asserts that another runtime cannot acquire the lock while `work` runs.
fn check_stays_held_during(store: &MemoryStore, work: impl FnOnce() + Send) {
    let rival = locker_with_keeper(store, KeeperMode::Thread);
    std::thread::scope(|threads| {
        let work = threads.spawn(work);
        let runtime = one_thread();
        while !work.is_finished() {
            assert!(
                runtime.block_on(rival.acquire_unsupervised(&key("k"))).is_err(),
                "another runtime acquired the lock"
            );
            std::thread::sleep(ms(5));
        }
        work.join().expect("the work");
    });
}

#[test]
fn lock_is_kept_while_work_blocks_the_only_thread_for_two_ttls() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Thread);
    let runtime = one_thread();
    let guard = runtime.block_on(locker.acquire_unsupervised(&key("k"))).unwrap();
    check_stays_held_during(&store, || {
        runtime.block_on(async {
            std::thread::sleep(TTL * 2);
            assert!(guard.held().is_held());
        });
    });
    runtime.block_on(guard.release()).unwrap();
}

#[test]
fn locks_are_kept_while_work_blocks_all_threads_for_two_ttls() {
    let store = MemoryStore::new();
    let locker = locker_with_keeper(&store, KeeperMode::Thread);
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let guard = runtime.block_on(locker.acquire_unsupervised(&key("k"))).unwrap();
    check_stays_held_during(&store, || {
        let blocked: Vec<_> = (0..2).map(|_| runtime.spawn(async { std::thread::sleep(TTL * 2) })).collect();
        for worker in blocked {
            runtime.block_on(worker).unwrap();
        }
        assert!(guard.held().is_held());
    });
    runtime.block_on(guard.release()).unwrap();
}

#[tokio::test]
async fn release_while_other_threads_acquire_does_not_deadlock() {
    let locker = Locker::new(MemoryStore::new(), "lock:").unwrap();
    let threads = [true, true, false, false].map(|waits| {
        let (locker, key) = (locker.clone(), key("k"));
        std::thread::spawn(move || {
            one_thread().block_on(async {
                for _ in 0..2_000 {
                    let max_wait = if waits { secs(60) } else { ms(0) };
                    if let Ok(guard) = locker.guard_within(&key, max_wait).await {
                        guard.release().await.unwrap();
                    }
                }
            });
        })
    });
    eventually("all threads to end", secs(120), async || threads.iter().all(|thread| thread.is_finished()))
        .await;
}

/// The runtime of a background task ends during a release, while another thread tries to acquire the same key.
#[test]
fn runtime_that_ends_during_a_release_does_not_block_other_threads() {
    let (done, is_done) = std::sync::mpsc::channel();
    let rounds = move || {
        let store = ScriptedStore::over(MemoryStore::new());
        store.always(Op::Release, Act::Hang);
        let settings = LockSettings::builder().max_wait(ms(0)).command_timeout(ms(10)).build().unwrap();
        let locker = Locker::builder(store, "").settings(settings).keeper(KeeperMode::Task).build().unwrap();
        for round in 0..75 {
            let k = key(&round.to_string());
            let first = one_thread();
            first.block_on(async {
                drop(locker.acquire_unsupervised(&k).await.unwrap());
                tokio::time::sleep(ms(2)).await;
            });
            let stop = Arc::new(AtomicBool::new(false));
            let asks = std::thread::spawn({
                let (locker, stop) = (locker.clone(), Arc::clone(&stop));
                move || {
                    let other = one_thread();
                    while !stop.load(Ordering::Relaxed) {
                        let _held = other.block_on(locker.try_guard(&k));
                    }
                }
            });
            std::thread::sleep(ms(1));
            drop(first);
            std::thread::sleep(ms(1));
            stop.store(true, Ordering::Relaxed);
            done.send(round).unwrap();
            asks.join().unwrap();
        }
    };
    // A round mostly waits, so four lockers share the 300 rounds.
    for rounds in std::iter::repeat_n(rounds, 4) {
        std::thread::spawn(rounds);
    }
    let ended = std::iter::from_fn(|| is_done.recv_timeout(secs(10)).ok()).count();
    assert_eq!(ended, 300, "some threads hang");
}

const NO_THREADS: &str = "TEST_WITHOUT_THREADS";

/// The system refuses threads with a stack of this size. With one test at a time, the test harness starts no thread.
#[test]
fn building_a_locker_fails_if_its_background_thread_cannot_be_spawned() {
    if std::env::var_os(NO_THREADS).is_some() {
        let error = one_thread().block_on(async { Locker::new(MemoryStore::new(), "").unwrap_err() });
        assert_eq!(error.field(), "background thread");
        writeln!(std::io::stdout(), "an error: {error}").unwrap();
        return;
    }
    let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
    alone
        .args(["--exact", std::thread::current().name().unwrap()])
        .args(["--nocapture", "--test-threads", "1"])
        .env(NO_THREADS, "1")
        .env("RUST_MIN_STACK", "1000000000000000");
    let output = output_of(&mut alone);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("an error: background thread"), "{output:?}");
}
