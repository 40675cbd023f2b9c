//! Runs the recipes for scheduled jobs and for the shutdown.

use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustix::process::{Signal, getpid, kill_process};
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::tolerant_locker;
use test_support::process::output_of_this_test;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::net::TcpListener;
use tokio::signal::{ctrl_c, unix::SignalKind, unix::signal};
use tokio::time::sleep;
use tower_redis_lock::{Clock, KeeperMode, Locker, MemoryStore, Run, Schedule};

static SYNCED: Mutex<Vec<SystemTime>> = Mutex::new(Vec::new());

async fn sync_stock(due: SystemTime) -> std::io::Result<()> {
    SYNCED.lock().push(due);
    assert!(SYNCED.lock().len() > 1, "the first run panics");
    Ok(())
}

#[tokio::test]
async fn job_continues_after_a_panic_and_a_restart_of_redis() {
    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    let schedule = Schedule::every(secs(5)).unwrap();
    let _job = Running::start(locker.run_on_schedule("stock", schedule, |run| sync_stock(run.due())));
    eventually("a second run", secs(90), async || SYNCED.lock().len() >= 2).await;
    redis.restart().await;
    let restarted = SystemTime::now();
    eventually("a later tick", secs(90), async || SYNCED.lock().last() > Some(&restarted)).await;
    assert_eq!(locker.drain(secs(20)).await.unfinished(), 0);
}

test_support::recipe!("guide/jobs.md", "fn three_in_berlin");

/// Paused time runs through the next 370 days, and so through both changes of summer time.
#[tokio::test(start_paused = true)]
async fn daily_job_runs_at_3_am_berlin_time_on_each_day_of_a_year() {
    let (clock, (sender, mut ticks)) = (Clock::tokio(), tokio::sync::mpsc::unbounded_channel());
    let builder = Locker::builder(MemoryStore::with_clock(clock.clone()), "shop:").clock(clock);
    let locker = builder.keeper(KeeperMode::Task).build().unwrap();
    let work = move |run: Run| std::future::ready(sender.send(run.due()));
    let _job = Running::start(locker.run_on_schedule("bills", three_in_berlin().unwrap(), work));
    let (mut last, mut hours) = (ticks.recv().await.unwrap(), std::collections::BTreeSet::new());
    for _ in 0..370 {
        let due = ticks.recv().await.unwrap();
        let local = jiff::Timestamp::try_from(due).unwrap().in_tz("Europe/Berlin").unwrap();
        assert_eq!(local.time(), jiff::civil::time(3, 0, 0, 0));
        hours.insert(due.duration_since(std::mem::replace(&mut last, due)).unwrap().as_secs() / 3600);
    }
    assert_eq!(hours, [23, 24, 25].into());
}

test_support::recipe!("src/lock/locker/serve.rs", "fn serve");

#[tokio::test]
async fn sigterm_lets_running_work_end_and_leaves_no_lock() {
    check_drains_after(Signal::TERM).await;
}

#[tokio::test]
async fn ctrl_c_lets_running_work_end_and_leaves_no_lock() {
    check_drains_after(Signal::INT).await;
}

/// Runs the test in a process of its own, because it sends that process the signal.
async fn check_drains_after(signal: Signal) {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let store = MemoryStore::new();
    let (locker, key) = (Locker::new(store.clone(), "shop:").unwrap(), key("k"));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let work = locker.with_lock(&key, |_| async move {
        kill_process(getpid(), signal).unwrap();
        sleep(ms(300)).await;
    });
    let served =
        async { serve(listener, axum::Router::new(), locker.clone()).await.map(|()| store.is_empty()) };
    let (is_empty, worked) = tokio::join!(biased; served, work);
    assert!(is_empty.unwrap() && worked.is_ok());
}
