//! What the metrics of a service without traffic say during and after a failure of Redis.

use std::time::UNIX_EPOCH;

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, secs};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, tolerant};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::telemetry::names::*;
use tower_redis_lock::{KeeperMode, LockGuard, Locker, RedisStore, Schedule, StoreErrorKind};

/// Runs its background task on the test's thread, which has the recorder.
fn locker(url: &str) -> Locker {
    let settings = tolerant().ttl(secs(9)).command_timeout(secs(3));
    builder_on(RedisStore::new(url).unwrap(), "", settings).keeper(KeeperMode::Task).build().unwrap()
}

async fn until_gauge_is(recorded: &Recorded, gauge: &str, value: f64) {
    let has_value = async || recorded.sum(gauge, &[]).to_string() == value.to_string(); // even NaN
    eventually(&format!("{gauge} to be {value}"), secs(90), has_value).await;
}

async fn watched_lock(locker: &Locker, recorded: &Recorded) -> LockGuard {
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    until_gauge_is(recorded, WATCH_UP, 1.0).await;
    guard
}

#[tokio::test]
async fn no_gauge_keeps_a_bad_value_after_a_hung_redis_is_restarted() {
    let (mut redis, recorded) = (RedisServer::start().await, Recorded::start());
    let locker = locker(&redis.url());
    let guard = watched_lock(&locker, &recorded).await;
    eventually("a renewal", secs(20), async || recorded.sum(OLDEST_HOLD, &[]) > 0.0).await;
    redis.pause().await;
    sleep(secs(4)).await; // the watch sends a read, which outlasts the request
    drop(guard);
    sleep(secs(6)).await;
    locker.try_guard(&key("other")).await.unwrap_err();
    until_gauge_is(&recorded, STORE_UP, 0.0).await;

    redis.restart().await;
    let idle = [(STORE_UP, 1.0), (WATCH_UP, f64::NAN), (HELD, 0.0), (WAITING, 0.0), (OLDEST_HOLD, 0.0)];
    for (gauge, value) in idle {
        until_gauge_is(&recorded, gauge, value).await;
    }
    drop(watched_lock(&locker, &recorded).await);
}

#[tokio::test]
async fn watch_up_stays_0_while_a_lock_is_held_without_the_permission_for_tracking() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let _guard = watched_lock(&locker(&redis.url()), &recorded).await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-client|tracking"]).await;
    let () = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    until_gauge_is(&recorded, WATCH_UP, 0.0).await;
    eventually("a second refusal", secs(90), async || {
        assert_eq!(recorded.sum(WATCH_UP, &[]), 0.0);
        recorded.sum(STORE_ERRORS, &[("operation", "watch"), ("kind", "noperm")]) >= 2.0
    })
    .await;
}

#[tokio::test]
async fn watch_up_stays_0_between_requests_if_a_proxy_never_answers_client_tracking() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let proxy = Proxy::to(redis.addr()).await;
    proxy.swallow_replies_to("CLIENT", usize::MAX);
    let locker = locker(&proxy.url());
    let request = async || locker.with_lock(&key("k"), |_| sleep(secs(1))).await.unwrap();
    request().await;
    until_gauge_is(&recorded, WATCH_UP, 0.0).await;
    request().await;
    for _ in 0..20 {
        assert_eq!(recorded.sum(WATCH_UP, &[]), 0.0);
        sleep(secs(1)).await;
    }
}

#[tokio::test]
async fn store_up_stays_1_with_a_dead_redis_until_the_next_acquisition() {
    let (mut redis, recorded) = (RedisServer::start().await, Recorded::start());
    let locker = locker(&redis.url());
    let guard = watched_lock(&locker, &recorded).await;
    redis.kill();
    let renewal_failed = async || recorded.sum(RENEWALS, &[("outcome", "error")]) > 0.0;
    eventually("a renewal", secs(20), renewal_failed).await;
    drop(guard);
    sleep(secs(3)).await;
    assert_eq!(recorded.sum(STORE_UP, &[]), 1.0);
    locker.try_guard(&key("other")).await.unwrap_err();
    until_gauge_is(&recorded, STORE_UP, 0.0).await;
}

#[tokio::test]
async fn leader_counts_no_failed_acquisition_in_an_outage_and_its_gauges_recover() {
    let (mut redis, recorded) = (RedisServer::start().await, Recorded::start());
    let locker = locker(&redis.url());
    let lead = locker.run_as_leader(&key("k"), |_| std::future::pending::<std::io::Result<_>>());
    let _leader = Running::start(lead);
    until_gauge_is(&recorded, WATCH_UP, 1.0).await;
    redis.kill();
    for gauge in [WATCH_UP, LEADER, STORE_UP] {
        until_gauge_is(&recorded, gauge, 0.0).await;
    }
    redis.restart().await;
    for gauge in [WATCH_UP, LEADER, STORE_UP] {
        until_gauge_is(&recorded, gauge, 1.0).await;
    }
    assert_eq!(recorded.acquisitions("error"), 0.0);
}

#[tokio::test]
async fn wrong_password_before_a_jobs_tick_counts_only_as_a_watch_error_and_check_finds_it() {
    let (redis, recorded, log) = (RedisServer::start().await, Recorded::start(), Logged::start());
    let locker = locker(&redis.url().replace("//", "//shop:wrong@"));
    let in_12_hours = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 43_200) % 86_400;
    let nightly = Schedule::every(secs(86_400)).unwrap().offset(secs(in_12_hours));
    let _job = Running::start(locker.run_on_schedule("bills", nightly, async |_| std::io::Result::Ok(())));
    let failed_reads = || recorded.sum(STORE_ERRORS, &[("operation", "watch")]);
    eventually("a read", secs(60), async || failed_reads() > 0.0).await;
    sleep(secs(2)).await;
    assert_eq!((recorded.sum(STORE_ERRORS, &[]), recorded.sum(STORE_UP, &[])), (failed_reads(), 1.0));
    assert!(recorded.sum(WATCH_UP, &[]).is_nan());
    assert!(log.lines_with("failed").is_empty(), "{}", log.text());
    assert_eq!(locker.check().await.unwrap_err().kind(), StoreErrorKind::Auth);
}
