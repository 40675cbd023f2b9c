//! The manual run in the documentation of `LockKey::of_job`.

use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::{LockKey, Locker, Schedule};

use super::{End, FastForward, MINUTE, Service, Work, at, other_process};

test_support::recipe!("src/key/job.rs", "fn bill_by_hand");

async fn send_bills() -> std::io::Result<u64> {
    Work::run().await.map(|()| 3)
}

/// Starts the job at 00:50 on one instance, with its first tick at 01:00.
fn hourly_job() -> (Service, Running<()>) {
    let service = Service::starting_at(at(0, 50));
    let hourly = Schedule::every(60 * MINUTE).unwrap().not_before(at(0, 50));
    let job = Running::start(service.instance().run_on_schedule("bills", hourly, |_| Work::run()));
    (service, job)
}

#[tokio::test(start_paused = true)]
async fn scheduled_run_waits_for_a_manual_run_and_then_blocks_another_manual_run() {
    let (service, _job) = hourly_job();
    let locker = service.instance();
    let by_hand = Running::start(async move { bill_by_hand(&locker).await.unwrap() });
    service.sleep_until(at(1, 20)).await;
    assert_eq!(Work::started(), 1);
    Work::end(End::Success);
    assert_eq!(by_hand.end().await, "3 bills sent");

    Work::until_started(2).await;
    assert_eq!(
        bill_by_hand(&service.instance()).await.unwrap_err().to_string(),
        "the job is busy: try again later"
    );
    assert_eq!(Work::started(), 2);
}

#[tokio::test(start_paused = true)]
async fn manual_run_between_retries_does_not_cancel_the_scheduled_retry() {
    let (service, _job) = hourly_job();
    for end in [End::Error, End::Success, End::Success] {
        Work::end(end);
    }
    service.sleep_until(at(1, 1)).await;
    assert_eq!(bill_by_hand(&service.instance()).await.unwrap(), "3 bills sent");
    service.sleep_until(at(1, 50)).await;
    assert_eq!(Work::started(), 3);
}

#[tokio::test(start_paused = true)]
async fn manual_run_holds_the_job_lock_and_continues_after_its_caller_is_dropped() {
    let service = Service::starting_at(at(0, 0));
    let locker = service.instance();
    assert!(tokio::time::timeout(MINUTE, bill_by_hand(&locker)).await.is_err());
    service.sleep_until(at(0, 20)).await;
    let inspection = locker.inspect();
    assert_eq!(inspection.held().iter().map(|held| held.lock()).collect::<Vec<_>>(), ["bills"]);

    Work::end(End::Success);
    service.sleep_until(at(0, 21)).await;
    assert_eq!((Work::started(), service.store.is_empty()), (1, true));
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_manual_run_releases_the_job_lock() {
    let service = Service::starting_at(at(0, 0));
    Work::end(End::Panic);
    Work::end(End::Success);
    let locker = service.instance();
    assert!(tokio::spawn(async move { bill_by_hand(&locker).await }).await.unwrap_err().is_panic());
    service.sleep_until(at(0, 1)).await;
    assert_eq!(bill_by_hand(&service.instance()).await.unwrap(), "3 bills sent");
}

#[tokio::test]
async fn manual_run_that_hangs_is_stopped_after_an_hour() {
    let service = FastForward::starting_at(at(0, 0)).await;
    let locker = service.instance();
    let by_hand = Running::start(async move { bill_by_hand(&locker).await });
    Work::until_started(1).await;
    service.check_stopped_after(60 * MINUTE, "shop:job::bills").await;
    assert!(by_hand.end().await.is_err());
}

#[tokio::test]
async fn manual_run_fails_while_a_killed_run_holds_the_lock_and_if_redis_restarts() {
    if let Some(url) = other_process::url() {
        return drop(bill_by_hand(&tolerant_locker(&url, "shop:")).await);
    }
    let mut redis = RedisServer::start().await;
    other_process::holding(&redis, "shop:job::bills").await.kill();
    let locker = tolerant_locker(&redis.url(), "shop:");
    assert_eq!(bill_by_hand(&locker).await.unwrap_err().to_string(), "the job is busy: try again later");

    let () = redis.command(&["DEL", "shop:job::bills"]).await;
    let interrupted = Running::start(async move { bill_by_hand(&locker).await });
    Work::until_started(1).await;
    redis.restart().await;
    assert!(interrupted.end().await.is_err());
}
