//! The two recipes in the documentation of `Locker::run_once`.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use test_support::doubles::locker;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::eventually::{secs, within};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::{RedisServer, connect};
use test_support::running::{Running, ends};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{KeyError, LockSettings, Locker, Run, Schedule, lock_key};

use super::{End, Service, Work, at, other_process};

const AT_LEAST: Duration = Duration::from_secs(12 * 3600); // how long a repeat for a day is skipped

async fn invoice_once(locker: &Locker, day: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let key = lock_key!("nightly", "invoices", day)?;
    locker.run_once(&key, AT_LEAST, |_held| send_invoices(day)).await??;
    Ok(())
}

thread_local! {
    /// The day of each run that succeeded.
    static SENT: RefCell<Vec<String>> = RefCell::default();
}

async fn send_invoices(day: &str) -> std::io::Result<()> {
    Work::run().await?;
    SENT.with_borrow_mut(|sent| sent.push(day.to_owned()));
    Ok(())
}

const DAY: &str = "2026-12-30";
const NEXT_DAY: &str = "2026-12-31";
const INVOICES: &str = "shop:nightly:invoices:2026-12-30";

fn start(locker: Locker, day: &'static str) -> Running<Result<(), BoxError>> {
    Running::start(async move { invoice_once(&locker, day).await })
}

fn cron_program(url: &str) -> Running<Result<(), BoxError>> {
    start(tolerant_locker(url, "shop:"), DAY)
}

#[tokio::test(start_paused = true)]
async fn cron_program_sends_the_next_nights_invoices_after_a_rerun_at_15_00() {
    let service = Service::starting_at(at(2, 0));
    for (time, day, end) in [(2, DAY, End::Error), (15, DAY, End::Success), (26, NEXT_DAY, End::Success)] {
        service.sleep_until(at(time, 0)).await;
        Work::end(end);
        assert_eq!(start(service.instance(), day).end().await.is_ok(), time != 2);
    }
    assert_eq!(SENT.take(), [DAY, NEXT_DAY]);
}

#[tokio::test(start_paused = true)]
async fn cron_program_sends_the_next_nights_invoices_after_a_run_hung_and_a_waiter_took_over() {
    let service = Service::starting_at(at(2, 0));
    let hanging = start(service.instance(), DAY);
    service.sleep_until(at(2, 1)).await;
    let running = start(service.instance(), DAY);
    service.sleep_until(at(13, 59)).await;
    assert!(hanging.end().await.is_err());
    Work::end(End::Success);
    running.end().await.unwrap();
    service.sleep_until(at(26, 0)).await;
    Work::end(End::Success);
    start(service.instance(), NEXT_DAY).end().await.unwrap();
    assert_eq!(SENT.take(), [DAY, NEXT_DAY]);
}

#[tokio::test(start_paused = true)]
async fn cron_program_skips_a_day_for_12_hours_after_its_success() {
    let service = Service::starting_at(at(2, 0));
    Work::end(End::Success);
    Work::end(End::Success);
    for (hour, runs) in [(2, 1), (13, 1), (15, 2)] {
        service.sleep_until(at(hour, 0)).await;
        start(service.instance(), DAY).end().await.unwrap();
        assert_eq!(Work::started(), runs, "at hour {hour}");
    }
}

#[tokio::test]
async fn cron_programs_for_two_days_overlap_and_each_day_is_sent_once() {
    let redis = RedisServer::start().await;
    let programs =
        [DAY, DAY, NEXT_DAY, NEXT_DAY].map(|day| start(tolerant_locker(&redis.url(), "shop:"), day));
    Work::until_started(2).await;
    Work::end(End::Success);
    Work::end(End::Success);
    assert!(ends(programs.into()).await.iter().all(Result::is_ok));
    let mut sent = SENT.take();
    sent.sort();
    assert_eq!((sent, Work::started()), (vec![DAY.to_owned(), NEXT_DAY.to_owned()], 2));
}

#[tokio::test(start_paused = true)]
async fn cron_program_fails_if_its_day_is_empty() {
    Work::end(End::Success);
    let error = start(Service::starting_at(at(2, 0)).instance(), "").end().await.unwrap_err();
    assert!(error.is::<KeyError>() && Work::started() == 0, "{error}");
}

#[tokio::test]
async fn cron_program_that_is_killed_and_restarted_within_the_ttl_sends_the_invoices() {
    if let Some(url) = other_process::url() {
        return cron_program(&url).end().await.unwrap();
    }
    let redis = RedisServer::start().await;
    other_process::holding(&redis, INVOICES).await.kill();
    Work::end(End::Success);
    cron_program(&redis.url()).end().await.unwrap();
    assert_eq!(Work::started(), 1);
}

#[tokio::test]
async fn second_cron_program_succeeds_after_the_first_and_sends_the_invoices_only_if_the_first_failed() {
    for (end, runs) in [(End::Success, 1), (End::Error, 2), (End::Panic, 2)] {
        let (redis, before) = (RedisServer::start().await, Work::started());
        let first = tokio::spawn(cron_program(&redis.url()).end());
        Work::until_started(before + 1).await;
        let second = cron_program(&redis.url());
        sleep(secs(2)).await;
        assert!(!second.has_ended(), "no invoice has been sent");

        Work::end(end);
        assert_eq!(matches!(first.await, Ok(Ok(()))), runs == 1, "{end:?}");
        if runs == 2 {
            Work::end(End::Success);
        }
        second.end().await.unwrap();
        assert_eq!(Work::started() - before, runs, "{end:?}");
    }
}

#[tokio::test]
async fn cron_program_fails_if_redis_restarts_and_the_next_one_sends_the_invoices() {
    let mut redis = RedisServer::start().await;
    let interrupted = cron_program(&redis.url());
    Work::until_started(1).await;
    redis.restart().await;
    assert!(interrupted.end().await.is_err());
    Work::end(End::Success);
    cron_program(&redis.url()).end().await.unwrap();
    assert_eq!(Work::started(), 2);
}

const HOUR: Duration = Duration::from_secs(3600);

async fn bill_as_before(locker: Locker, run: Run) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let hour = run.due().duration_since(UNIX_EPOCH)?.as_secs() / HOUR.as_secs();
    let (running, key) = (lock_key!("bills", "running")?, lock_key!("bills", hour)?);
    let once = |_held| locker.run_once(&key, 2 * HOUR, |_held| send_bills());
    locker.with_lock_scoped(&running, once).await???;
    Ok(())
}

/// Hangs in the process that is killed.
async fn send_bills() -> std::io::Result<()> {
    if other_process::url().is_none() {
        Work::end(End::Success);
    }
    Work::run().await
}

#[tokio::test(start_paused = true)]
async fn migration_from_run_once_to_a_schedule_bills_each_hour_once() {
    let locker = locker(ScriptedStore::new(), LockSettings::builder());
    // The test begins in the middle of an hour, whatever the time is.
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    sleep(secs(5400 - now % 3600)).await;
    let hour = lock_key!("bills", now / 3600 + 1).unwrap();
    locker.run_once(&hour, 2 * HOUR, |_| send_bills()).await.unwrap().unwrap();
    let own = locker.clone();
    let work = move |run| bill_as_before(own.clone(), run);
    let _job = Running::start(locker.run_on_schedule("bills", Schedule::every(HOUR).unwrap(), work));
    sleep(HOUR).await;
    assert_eq!(Work::started(), 2);
}

/// Makes the tick due now, for all processes. Returns the hour in the loop's key.
async fn set_tick(redis: &RedisServer) -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let () = redis.command(&["SET", "tick", &now.to_string()]).await;
    now / 3600
}

/// Starts the job, and reports whether each try succeeds. The short window makes the pause between
/// two tries 9 s instead of 6 minutes.
async fn hourly_job(url: &str) -> (Running<()>, mpsc::UnboundedReceiver<bool>) {
    let mut connection = connect(url.to_owned()).await.unwrap();
    let tick: u64 = redis::Cmd::get("tick").query_async(&mut connection).await.unwrap();
    let hourly = Schedule::every(HOUR).unwrap().offset(secs(tick % 3600)).start_within(secs(90));
    let (locker, (sender, tries)) = (tolerant_locker(url, "shop:"), mpsc::unbounded_channel());
    let job = locker.clone().run_on_schedule("bills", hourly, move |run| {
        let (locker, sender) = (locker.clone(), sender.clone());
        async move {
            let result = bill_as_before(locker, run).await;
            sender.send(result.is_ok()).unwrap();
            result
        }
    });
    (Running::start(job), tries)
}

#[tokio::test]
async fn migrated_job_waits_if_the_hourly_key_of_a_killed_run_expires_last() {
    if let Some(url) = other_process::url() {
        return hourly_job(&url).await.0.end().await;
    }
    let redis = RedisServer::start().await;
    let hourly_key = format!("shop:bills:{}", set_tick(&redis).await);
    other_process::holding(&redis, &hourly_key).await.kill();
    // Renewals have jitter, so the locks can expire in any order. The test chooses the order.
    for (key, _) in redis.keys("shop:*").await {
        if key != hourly_key && !key.ends_with(":record") {
            let () = redis.command(&["PEXPIRE", &key, "1"]).await;
        }
    }
    let (_job, mut tries) = hourly_job(&redis.url()).await;
    redis.until_key("shop:bills:running").await;
    sleep(secs(1)).await;
    assert_eq!(Work::started(), 0);
    let () = redis.command(&["PEXPIRE", &hourly_key, "1"]).await;
    assert_eq!((within("a try", secs(60), tries.recv()).await, Work::started()), (Some(true), 1));
}

#[tokio::test]
async fn migrated_job_succeeds_without_billing_if_the_loop_has_finished_that_hour() {
    let redis = RedisServer::start().await;
    let key = lock_key!("bills", set_tick(&redis).await).unwrap();
    tolerant_locker(&redis.url(), "shop:").run_once(&key, 2 * HOUR, |_| send_bills()).await.unwrap().unwrap();
    let (_job, mut tries) = hourly_job(&redis.url()).await;
    assert_eq!((within("a try", secs(60), tries.recv()).await, Work::started()), (Some(true), 1));
}
