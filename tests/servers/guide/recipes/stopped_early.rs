//! When a run should stop at a shutdown: `Run::is_shutting_down`, and "Scheduled jobs" in `guide/jobs.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::secs;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockError, Locker, Run, Schedule};

use super::{MINUTE, Service, at};

#[derive(Clone, Copy, PartialEq)]
enum AtShutdown {
    Stop,
    Continue,
}

fn nightly() -> Schedule {
    Schedule::every(24 * 60 * MINUTE).unwrap().offset(120 * MINUTE)
}

/// Runs a job of 20 steps on two instances, and drains the running one during step 10, with a timeout
/// of 20 s. The instances start at 02:00. Returns how many steps of the first tick are done by noon.
async fn steps_done(schedule: Schedule, step: Duration, at_shutdown: AtShutdown) -> u32 {
    let (service, done) = (Service::starting_at(at(2, 0)), Arc::new(AtomicU32::new(0)));
    let work = async move |run: Run, done: Arc<AtomicU32>| {
        let is_first_tick = run.due() <= at(2, 0);
        while is_first_tick && done.load(SeqCst) < 20 {
            if at_shutdown == AtShutdown::Stop && run.is_shutting_down() {
                return Err("shutting down");
            }
            sleep(step).await;
            done.fetch_add(1, SeqCst);
        }
        Ok(())
    };
    let start = || {
        let (locker, done) = (service.instance(), Arc::clone(&done));
        let work = move |run| {
            let done = Arc::clone(&done);
            async move { work(run, done).await }
        };
        tokio::spawn(locker.run_on_schedule("bills", schedule.clone(), work));
        locker
    };
    let old = start();
    sleep(step).await;
    start();
    sleep(9 * step - secs(1) / 2).await;
    assert_eq!(old.drain(secs(20)).await.stopped(), 0);
    service.sleep_until(at(12, 0)).await;
    done.load(SeqCst)
}

#[tokio::test(start_paused = true)]
async fn run_that_stops_after_its_window_is_completed_unless_a_chosen_start_within_has_passed() {
    let late = || nightly().offset(70 * MINUTE);
    for (schedule, step, done) in [
        (nightly(), 7 * MINUTE, 20),
        (nightly().start_within(60 * MINUTE), 7 * MINUTE, 10),
        (late(), 2 * MINUTE, 20),
        (late().start_within(90 * MINUTE), 2 * MINUTE, 20),
    ] {
        assert_eq!(steps_done(schedule.clone(), step, AtShutdown::Stop).await, done, "{schedule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_stops_after_the_next_tick_is_not_completed_despite_a_long_start_within() {
    let often = || Schedule::every(30 * MINUTE).unwrap().start_within(360 * MINUTE);
    assert_eq!(steps_done(often(), 4 * MINUTE, AtShutdown::Stop).await, 10);
    assert_eq!(steps_done(often(), 2 * MINUTE, AtShutdown::Stop).await, 20);
}

#[tokio::test(start_paused = true)]
async fn run_with_one_try_is_completed_only_if_it_continues_during_the_drain() {
    assert_eq!(steps_done(nightly().max_tries(1), secs(1), AtShutdown::Stop).await, 10);
    assert_eq!(steps_done(nightly().max_tries(1), secs(1), AtShutdown::Continue).await, 20);
    assert_eq!(steps_done(nightly().max_tries(2), secs(1), AtShutdown::Stop).await, 20);
}

#[tokio::test(start_paused = true)]
async fn drain_refuses_the_lock_of_a_task_that_a_run_spawned_unless_the_task_is_a_holder() {
    let locker = Service::starting_at(at(2, 0)).instance();
    let (inner, (sender, mut results)) = (locker.clone(), tokio::sync::mpsc::unbounded_channel());
    tokio::spawn(locker.run_on_schedule("bills", nightly(), move |run: Run| {
        let (locker, sender) = (inner.clone(), sender.clone());
        async move {
            run.shutting_down().await;
            let lock = |locker: Locker| async move { locker.with_lock(&key("k"), async |_| ()).await };
            let own = lock(locker.clone()).await;
            let spawned = tokio::spawn(lock(locker.clone())).await.unwrap();
            let held = run.held().clone();
            let holder = tokio::spawn(async move { held.run(lock(locker)).await.unwrap() }).await.unwrap();
            sender.send((own, spawned, holder))
        }
    }));
    sleep(MINUTE).await;
    locker.drain(secs(20)).await;
    let (own, spawned, holder) = results.try_recv().unwrap();
    assert!(own.is_ok() && holder.is_ok(), "{own:?}, {holder:?}");
    assert!(matches!(spawned, Err(LockError::Acquire(AcquireError::ShuttingDown))), "{spawned:?}");
}
