//! Which handles keep their lock, and which only watch.

use std::future::ready;

use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};
use tower_redis_lock::{HeldLock, LockKey, LockSettings, Run, Schedule};

use super::cut::{TTL, setup};

#[tokio::test(start_paused = true)]
async fn handle_of_a_call_keeps_its_lock_unless_it_only_watches() {
    for name in ["with_lock", "with_lock_scoped", "with_locks", "run_once", "fill", "guard"] {
        for watches in [false, true] {
            let ((store, locker), k, mut kept) = (setup(LockSettings::builder()), key("k"), None);
            let work = |held: HeldLock| {
                kept = Some(if watches { held.watch() } else { held.clone() });
                ready(Ok::<_, ()>(()))
            };
            match name {
                "with_lock" => drop(locker.with_lock(&k, work).await),
                "with_lock_scoped" => drop(locker.with_lock_scoped(&k, work).await),
                "with_locks" => {
                    drop(locker.with_locks(&[key("a"), key("k")], |locks| { work }(locks[1].clone())).await)
                }
                "run_once" => drop(locker.run_once(&k, secs(0), work).await),
                "fill" => drop(locker.single_flight(&k, || ready(Ok(None)), work).await),
                _ => drop({ work }(locker.acquire_unsupervised(&k).await.unwrap().held().clone())),
            }
            sleep(3 * TTL).await;
            let keeps = !watches && !["fill", "guard"].contains(&name);
            assert_eq!([!store.is_free(&k), kept.unwrap().is_held()], [keeps; 2], "{name} {watches}");
            sleep(ms(1)).await;
            assert!(store.is_free(&k), "{name} {watches}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn returned_handle_keeps_its_lock_no_longer_than_max_hold_and_a_ttl() {
    let (store, locker) = setup(LockSettings::builder());
    let _held = locker.with_lock(&key("k"), ready).await.unwrap();
    sleep(secs(3600) + TTL).await;
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn clone_of_the_handle_of_a_run_keeps_the_job_locked_but_the_run_does_not() {
    for keeps in [false, true] {
        let ((store, locker), (sender, mut runs)) = (setup(LockSettings::builder()), unbounded_channel());
        let work = move |run: Run| ready(sender.send((keeps.then(|| run.held().clone()), run)));
        let _job =
            Running::start(locker.run_on_schedule("bills", Schedule::every(secs(3600)).unwrap(), work));
        let _kept = runs.recv().await;
        sleep(2 * TTL).await;
        assert_eq!(store.is_free(&LockKey::of_job("bills")), !keeps);
    }
}

#[tokio::test(start_paused = true)]
async fn run_once_stores_its_success_although_its_caller_leaves_or_a_task_keeps_its_lock() {
    for (leaves, skip_for) in [(true, secs(3600)), (true, secs(0)), (false, secs(3600)), (false, secs(0))] {
        let ((store, first), k) = (setup(LockSettings::builder()), key("k"));
        let work = move |held: HeldLock| async move {
            sleep(secs(5)).await;
            if !leaves {
                tokio::spawn(async move { (sleep(secs(900)).await, drop(held)) });
            }
            Ok::<_, ()>(())
        };
        let patience = secs(if leaves { 2 } else { 60 });
        let second = locker(store, LockSettings::builder());
        let wait = async {
            sleep(secs(1)).await;
            second.run_once(&k, skip_for, async |_| Err("repeated")).await.unwrap()
        };
        assert_eq!(tokio::join!(timeout(patience, first.run_once(&k, skip_for, work)), wait).1, Ok(false));
    }
}
