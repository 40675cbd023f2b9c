//! The recipe in the documentation of `Locker::run_once`.

use std::cell::RefCell;
use std::time::Duration;

use test_support::eventually::secs;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{KeyError, Locker, lock_key};

use super::{End, Service, Work, at, other_process};

test_support::recipe!("guide/jobs.md", "fn invoice_once");

thread_local! {
    /// The day of each run that succeeded.
    static SENT: RefCell<Vec<String>> = RefCell::default();
}

async fn send_invoices(day: String) -> std::io::Result<()> {
    Work::run().await?;
    SENT.with_borrow_mut(|sent| sent.push(day));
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

#[tokio::test(start_paused = true)]
async fn cron_program_that_waits_like_the_worker_succeeds_while_a_request_holds_its_order_for_5_s() {
    let (service, order) = (Service::starting_at(at(2, 0)), lock_key!("order", 42).unwrap());
    let (locker, other) = (service.instance(), service.instance());
    let patient = tower_redis_lock::LockSettings::builder().max_wait(secs(60)).build().unwrap();
    let (orders, day) =
        (locker.with_name("orders").with_settings(patient), lock_key!("nightly", DAY).unwrap());
    let cron = async {
        sleep(secs(1)).await;
        locker.run_once_scoped(&day, SKIP_FOR, |_held| orders.with_lock(&order, async |_held| ())).await
    };
    let (request, cron) = tokio::join!(other.with_lock(&order, |_held| sleep(secs(5))), cron);
    assert!(matches!((request, cron), (Ok(()), Ok(Ok(true)))));
}
