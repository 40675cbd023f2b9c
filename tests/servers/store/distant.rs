//! Slow is not down: servers that are far away, with the default time limits.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::time::Duration;

use futures_util::future::{join, join_all};
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::instances::acquire_when_available;
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinels;
use test_support::tls::trusting;
use test_support::tunnel::distant;
use tokio::time::sleep;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::{AcquireError, LockGuard, LockSettings, Locker, RedisStore};

const ROUND_TRIP: Duration = ms(300);

/// A locker that has passed its check. In `url`, `*` stands for the `entries`.
async fn checked(tls: bool, url: &str, entries: &[SocketAddr], servers: &[SocketAddr]) -> Locker {
    let hosts: Vec<_> =
        entries.iter().map(|entry| format!("localhost:{}", distant(*entry, ROUND_TRIP))).collect();
    let ports: HashMap<_, _> =
        servers.iter().map(|server| (server.port(), distant(*server, ROUND_TRIP))).collect();
    let url = url.replace("redis", if tls { "rediss" } else { "redis" }).replace('*', &hosts.join(","));
    let store = trusting(&url).map_address(move |host, port| (host.to_owned(), ports[&port]));
    let settings = LockSettings::builder().ttl(secs(6)).build().unwrap();
    let locker = Locker::builder(store.build().unwrap(), "p:").settings(settings).build().unwrap();
    locker.check().await.unwrap();
    locker
}

/// Whether Redis answered an attempt for a rival's lock in time. Any answer must be a refusal.
fn is_answered(result: Result<LockGuard, AcquireError>) -> bool {
    match result {
        Err(AcquireError::Contended(_)) => true,
        Err(AcquireError::Store(_)) => false,
        other => panic!("a rival holds the lock: {other:?}"),
    }
}

/// Waits until a lock on the first master is acquired with one attempt, used and released.
async fn until_locks_work(locker: &Locker) {
    let lock = async || {
        let guard = locker.try_guard(&key(&format!("{{b}}{}", fastrand::u64(..)))).await?;
        guard.held().fencing_token().await?;
        guard.release().await
    };
    let start = std::time::Instant::now();
    while let Err(error) = lock().await {
        assert!(!error.is_busy(), "the key is free: {error:?}");
        assert!(start.elapsed() < secs(40), "{error:?}");
        sleep(ms(50)).await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn locking_recovers_after_a_high_latency_redis_server_hangs_and_resumes() {
    let run = async |tls| {
        let mut redis = RedisServer::start_over(tls, &[]).await;
        let locker = checked(tls, "redis://*", &[redis.announced()], &[]).await;
        until_locks_work(&locker).await;
        redis.pause().await;
        let is_down = async || matches!(locker.acquire_unsupervised(&key("k")).await, Err(AcquireError::Store(error)) if error.is_outage());
        eventually("an outage", secs(20), is_down).await;
        sleep(secs(1)).await;
        redis.resume();
        until_locks_work(&locker).await;
    };
    join(run(false), run(true)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn high_latency_redis_reports_contention_and_lock_loss_with_few_reconnects() {
    let redis = RedisServer::start_over(true, &[]).await;
    let locker = checked(true, "redis://*", &[redis.announced()], &[]).await;
    redis.rival_takes("p:k").await;
    let before = redis.connections_received().await;
    for _ in 0..8 {
        let is_held = async || is_answered(locker.try_guard(&key("k")).await);
        eventually("the holder", secs(10), is_held).await;
    }
    assert!(redis.connections_received().await - before < 8);
    let locker = locker.with_settings(LockSettings::builder().ttl(secs(600)).build().unwrap());
    let guard = acquire_when_available(&locker, &key("own")).await;
    redis.rival_takes("p:own").await;
    within("the loss", secs(20), guard.held().lost()).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn locking_recovers_through_high_latency_sentinels_after_the_master_hangs() {
    let run = async |tls| {
        let mut group = Sentinels::start_over(tls, 1, &[]).await;
        let sentinels: Vec<_> = group.sentinels.iter().map(|sentinel| sentinel.announced).collect();
        let servers = [group.master.announced(), group.replicas[0].announced()];
        let locker = checked(tls, "redis+sentinel://*/m", &sentinels, &servers).await;
        until_locks_work(&locker).await;
        group.master.pause().await;
        group.set_down_after(ms(500)).await;
        until_locks_work(&locker).await;
    };
    join(run(false), run(true)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn locking_recovers_on_a_high_latency_cluster_after_a_master_hangs() {
    let run = async |tls| {
        let mut cluster = Cluster::start_over(tls, 6, &[]).await;
        let nodes: Vec<_> = cluster.nodes.iter().map(RedisServer::announced).collect();
        let locker = checked(tls, "redis-cluster://*", &nodes[..1], &nodes).await;
        until_locks_work(&locker).await;
        cluster.fail_over_quickly().await;
        cluster.nodes[0].pause().await;
        until_locks_work(&locker).await;
    };
    join(run(false), run(true)).await;
}

#[tokio::test]
async fn cluster_startup_check_passes_with_a_slow_credentials_provider() {
    let cluster = Cluster::shared().await;
    let store = RedisStore::builder(&cluster.url()).credentials(async || {
        sleep(ms(300)).await;
        Ok(("default".to_owned(), "any".to_owned()))
    });
    store.build().unwrap().check(Check::new(b"p:")).await.unwrap();
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn semaphore_of_60_admits_exactly_60_of_65_requests_over_a_slow_link() {
    let redis = RedisServer::start().await;
    let store = RedisStore::new(&format!("redis://127.0.0.1:{}", distant(redis.addr(), ms(20)))).unwrap();
    let settings = LockSettings::builder().command_timeout(secs(5)).build().unwrap();
    let locker = Locker::builder(store, "p:").settings(settings).build().unwrap();
    let key = key("k").at_most(NonZeroU8::new(60).unwrap());
    let guards = join_all((0..65).map(|_| locker.acquire_unsupervised(&key))).await;
    assert_eq!(guards.iter().flatten().count(), 60);
}

#[tokio::test]
async fn hanging_credentials_provider_fails_the_acquire_without_counting_as_an_outage() {
    let redis = RedisServer::start().await;
    let store = RedisStore::builder(&redis.url()).credentials(std::future::pending).build().unwrap();
    let error = Locker::new(store, "p:").unwrap().acquire_unsupervised(&key("k")).await.unwrap_err();
    assert!(
        matches!(&error, AcquireError::Store(error) if !error.is_outage() && error.to_string().contains("credentials")),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn request_waits_for_a_slow_tls_reconnect_after_its_idle_connection_was_closed() {
    let redis = RedisServer::start_over(true, &[]).await;
    let locker = checked(true, "redis://*", &[redis.announced()], &[]).await;
    redis.rival_takes("p:k").await;
    let is_held = async || {
        let _killed: i64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
        sleep(ROUND_TRIP).await;
        is_answered(locker.acquire_unsupervised(&key("k")).await)
    };
    eventually("an answer of the server", secs(20), is_held).await;
}
