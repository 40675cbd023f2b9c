//! The wall clock is a year ahead, and is corrected at the worst moments. Each test runs in a process
//! of its own, with libfaketime.

use std::future::ready;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use test_support::doubles::recorded::Recorded;
use test_support::eventually::{ms, secs, within};
use test_support::process::output_of;
use test_support::running::Running;
use test_support::wall_clock::WallClock;
use tokio::sync::mpsc::unbounded_channel;
use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;
use tower_redis_lock::{Locker, MemoryStore, Run, Schedule};

const OFFSET_FILE: &str = "FAKETIME_TIMESTAMP_FILE";
const AHEAD: &str = "+365d";
const CORRECT: &str = "+0s";
const PERIOD: Duration = ms(100);

/// Runs the current test in a process with libfaketime and returns `false`. There, it returns `true`.
fn can_set_clock() -> bool {
    if std::env::var_os(OFFSET_FILE).is_some() {
        return true;
    }
    let (clock, mut test) = (WallClock::new(), Command::new(std::env::current_exe().unwrap()));
    let output =
        output_of(test.args(["--exact", std::thread::current().name().unwrap()]).envs(clock.variables()));
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
    false
}

fn set_clock(offset: &str) {
    let file = std::env::var(OFFSET_FILE).unwrap();
    std::fs::write(format!("{file}.next"), format!("{offset}\n")).unwrap();
    std::fs::rename(format!("{file}.next"), file).unwrap();
}

/// Starts a job next year, and waits for two of today's runs. No run may start before its tick.
async fn check_job_continues_today(schedule: Schedule, work: fn() -> Result<(), &'static str>) {
    let tomorrow = SystemTime::now() + secs(86_400);
    let (recorded, (started, mut starts)) = (Recorded::start(), unbounded_channel());
    set_clock(AHEAD);
    let locker = Locker::builder(MemoryStore::new(), "p:").keeper(tower_redis_lock::KeeperMode::Task);
    let _job = Running::start(locker.build().unwrap().run_on_schedule("bills", schedule, move |run: Run| {
        started.send((run.due(), SystemTime::now())).unwrap();
        ready(work())
    }));
    let mut runs_today = 0;
    while runs_today < 2 {
        let (due, now) = within("the next run", secs(20), starts.recv()).await.unwrap();
        assert!(due <= now, "next year's tick ran after the correction");
        runs_today += u32::from(due < tomorrow);
    }
    assert!(UNIX_EPOCH + Duration::from_secs_f64(recorded.sum(JOB_LAST_SUCCESS, &[])) < tomorrow);
}

/// The job calls the schedule's function between its readings of the clock, and during each try.
#[tokio::test]
async fn job_keeps_running_if_the_clock_is_set_back_during_any_schedule_call() {
    if !can_set_clock() {
        return;
    }
    for corrected_at in (0..400).step_by(13) {
        let calls = AtomicU32::new(0);
        let schedule = Schedule::from_fn(move |after| {
            if calls.fetch_add(1, SeqCst) == corrected_at {
                set_clock(CORRECT);
            }
            let into_period = after.duration_since(UNIX_EPOCH).ok()?.as_nanos() % PERIOD.as_nanos();
            Some(after - Duration::from_nanos(into_period as u64) + PERIOD)
        });
        check_job_continues_today(schedule, || Ok(())).await;
    }
}

#[tokio::test]
async fn job_run_that_fails_while_the_clock_is_set_back_is_not_retried() {
    if can_set_clock() {
        let work = || {
            set_clock(CORRECT);
            Err("the certificate has expired")
        };
        check_job_continues_today(Schedule::every(PERIOD).unwrap(), work).await;
    }
}

#[tokio::test]
async fn job_success_dated_in_the_future_does_not_hide_successes_after_the_clock_is_set_back() {
    if can_set_clock() {
        let work = || {
            set_clock(CORRECT);
            Ok(())
        };
        check_job_continues_today(Schedule::every(PERIOD).unwrap(), work).await;
    }
}

#[tokio::test]
async fn run_that_becomes_due_before_the_job_notices_a_clock_correction_is_not_skipped() {
    if !can_set_clock() {
        return;
    }
    let today = SystemTime::now() + secs(3);
    let ticks = [today, today + secs(365 * 86_400 - 60)];
    let schedule = Schedule::from_fn(move |after| ticks.into_iter().find(|tick| *tick > after));
    let (locker, (started, mut starts)) =
        (Locker::new(MemoryStore::new(), "p:").unwrap(), unbounded_channel());
    set_clock(AHEAD);
    let _job = Running::start(locker.run_on_schedule("bills", schedule, move |run: Run| {
        set_clock(CORRECT);
        let sent = started.send(run.due());
        async move {
            tokio::time::sleep(secs(4)).await;
            sent
        }
    }));
    assert_eq!(starts.recv().await, Some(ticks[1]));
    assert_eq!(within("today's run", secs(30), starts.recv()).await, Some(today));
}
