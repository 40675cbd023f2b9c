//! Restarts, failovers and stalls in which the evidence of a replacement is weak or misleading.

use std::pin::pin;

use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::{acquire_when_available, instance_on_this_thread, take_turn};
use test_support::lockers::{builder_on, tolerant};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::tls::trusting;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{KeeperMode, LockSettings, Locker, RedisStore};

const WARNING: &str = "lock store may have been replaced";

fn with_defaults(store: RedisStore) -> Locker {
    Locker::builder(store, "p:").keeper(KeeperMode::Task).build().unwrap()
}

fn tolerant_on(store: RedisStore) -> Locker {
    builder_on(store, "p:", tolerant()).keeper(KeeperMode::Task).build().unwrap()
}

fn at(url: &str) -> Locker {
    with_defaults(RedisStore::new(url).unwrap())
}

fn pooled(url: &str) -> Locker {
    let pool = bb8::Pool::builder().build_unchecked(RedisConnectionManager::new(url).unwrap());
    tolerant_on(RedisStore::from_pool(pool))
}

#[tokio::test]
async fn idle_timeout_of_a_pooled_connection_is_not_treated_as_a_failover() {
    let (redis, logged) = (RedisServer::start_with(&["--timeout", "1"]).await, Logged::start());
    redis.until_aged().await;
    let (locker, mut turns) = (pooled(&redis.url()), Vec::new());
    take_turn(&locker, &key("k")).await;
    for _ in 0..2 {
        sleep(secs(3)).await;
        let before = Instant::now();
        take_turn(&locker, &key("k")).await;
        turns.push(before.elapsed());
    }
    assert_eq!(logged.lines_with(WARNING), [""; 0], "{turns:?}");
}

/// The host of the old master is gone, so nothing closes its connections.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holder_detects_failover_from_a_hung_master_before_a_new_holder_starts() {
    let (mut old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    old.use_connection_ids(200).await;
    let endpoint = Proxy::to(old.addr()).await;
    let (a, b) = (at(&endpoint.url()), at(&endpoint.url()));
    let first = a.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(400)).await;
    take_turn(&b, &key("other")).await;
    old.pause().await;
    endpoint.repoint(new.addr());
    let _second = acquire_when_available(&b, &key("k")).await;
    let started = Instant::now();
    let overlaps = first.held().is_held();
    while first.held().is_held() {
        sleep(ms(5)).await;
    }
    assert!(!overlaps, "two holders for {:?}", started.elapsed());
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn request_left_unpolled_during_the_failover_delay_leaves_no_lock() {
    let mut redis = RedisServer::start().await;
    redis.use_connection_ids(200).await;
    let locker = instance_on_this_thread(&redis.url());
    let settings = LockSettings::builder().ttl(secs(300)).max_wait(secs(1)).build().unwrap();
    let (locker, k) = (locker.with_settings(settings), key("k"));
    take_turn(&locker, &k).await;
    redis.restart().await;
    let mut request = pin!(locker.acquire_unsupervised(&k));
    timeout(ms(300), &mut request).await.unwrap_err();
    redis.until_key("p:k").await;
    redis.until_no_key("p:k", secs(10)).await;
    assert!(request.await.unwrap().held().is_held(), "a new lock when it is polled again");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn renewals_back_off_while_a_restarted_redis_refuses_writes() {
    let mut redis = RedisServer::start().await;
    let (locker, mut guards) = (at(&redis.url()), Vec::new());
    for number in 0..200 {
        guards.push(acquire_when_available(&locker, &key(&format!("k{number}"))).await);
    }
    sleep(ms(400)).await;
    let () = redis.command(&["SAVE"]).await;
    redis.restart_with_data(&["--min-replicas-to-write", "1"]).await;
    sleep(secs(2)).await;
    let scripts = async || redis.calls().await.get("evalsha").copied().unwrap_or_default();
    let before = scripts().await;
    sleep(secs(2)).await;
    let sent = scripts().await - before;
    // The pause after a failed renewal has grown to 250 to 500 ms.
    assert!(sent <= 200 * 9, "{sent} scripts in 2 s for 200 locks");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn redis_stall_during_the_first_release_does_not_disable_the_wait_queue() {
    let (mut redis, logged) = (RedisServer::start_aged().await, Logged::start());
    let locker = at(&redis.url());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    redis.pause().await;
    let _unanswered = timeout(ms(700), guard.release()).await;
    redis.resume();
    sleep(secs(2)).await;
    take_turn(&locker, &key("k")).await;
    assert_eq!(logged.lines_with("lock queue not used"), [""; 0]);
}

#[tokio::test]
async fn tls_server_at_maxclients_is_not_treated_as_a_failover() {
    let (redis, logged) = (RedisServer::start_over(true, &[]).await, Logged::start());
    redis.until_aged().await;
    let url = format!("rediss://localhost:{}/", redis.announced().port());
    let locker = tolerant_on(trusting(&url).build().unwrap());
    take_turn(&locker, &key("k")).await;
    let mut admin = redis.connection().await;
    let mut limit = async |most: u32| {
        redis::cmd("CONFIG").arg("SET").arg("maxclients").arg(most).exec_async(&mut admin).await.unwrap();
    };
    limit(2).await;
    let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(secs(2)).await;
    limit(100).await;
    sleep(ms(1500)).await;
    let stats: String = redis.command(&["INFO", "stats"]).await;
    let rejected = stats.lines().find(|line| line.starts_with("rejected_connections"));
    assert_eq!(logged.lines_with(WARNING), [""; 0], "{rejected:?}");
}

/// As in a program that calls `block_on` for each request, the close is noticed only by the next command.
#[tokio::test]
async fn idle_timeout_on_a_blocked_runtime_is_not_treated_as_a_failover() {
    let (redis, logged) = (RedisServer::start_with(&["--timeout", "1"]).await, Logged::start());
    redis.until_aged().await;
    let locker = tolerant_on(RedisStore::new(&redis.url()).unwrap());
    take_turn(&locker, &key("k")).await;
    std::thread::sleep(secs(3));
    take_turn(&locker, &key("k")).await;
    assert_eq!(logged.lines_with(WARNING), [""; 0]);
}

/// `servers` refuse locks with `error` while `set_down(true)` is in effect. The first one has the prefix `{b}`.
async fn check_outage_logs_no_failover(servers: &[RedisServer], error: &str, set_down: impl AsyncFn(bool)) {
    let (server, logged) = (&servers[0], Logged::start());
    // On a younger server, the first lock is held long enough to open the connection for renewals.
    server.until_aged().await;
    let store = RedisStore::new(&server.url()).unwrap();
    let locker = builder_on(store, "{b}", tolerant()).keeper(KeeperMode::Task).build().unwrap();
    take_turn(&locker, &key("k")).await;
    set_down(true).await;
    locker.try_guard(&key("k")).await.unwrap_err();
    // From here on, only the probe sends lock commands. It has a new connection, and renews the lock that it gets.
    let refusals = async || {
        let stats: String = server.command(&["INFO", "errorstats"]).await;
        let count = stats.lines().find_map(|line| line.strip_prefix(&format!("errorstat_{error}:count=")));
        count.unwrap().parse::<u32>().unwrap()
    };
    let renewals = async || server.calls().await.get("pexpire").copied();
    let (refused, renewed) = (refusals().await, renewals().await);
    eventually("a probe to be refused", secs(20), async || refusals().await > refused).await;
    set_down(false).await;
    eventually("a probe to succeed", secs(20), async || renewals().await > renewed).await;
    take_turn(&locker, &key("k")).await;
    assert_eq!(logged.lines_with(WARNING), [""; 0]);
}

#[tokio::test]
async fn lack_of_replicas_is_not_treated_as_a_failover() {
    let redis = [RedisServer::start().await];
    let set_down =
        async |is_down| redis[0].config_set("min-replicas-to-write", if is_down { "1" } else { "0" }).await;
    check_outage_logs_no_failover(&redis, "NOREPLICAS", set_down).await;
}

#[tokio::test]
async fn slot_without_a_master_is_not_treated_as_a_failover() {
    let cluster = Cluster::without_replicas().await;
    let set_down = async |is_down| {
        let (nodes, command) =
            if is_down { (&cluster.nodes[..], "DELSLOTS") } else { (&cluster.nodes[..1], "ADDSLOTS") };
        for node in nodes {
            let () = node.command(&["CLUSTER", command, "0"]).await;
        }
    };
    check_outage_logs_no_failover(&cluster.nodes, "CLUSTERDOWN", set_down).await;
}
