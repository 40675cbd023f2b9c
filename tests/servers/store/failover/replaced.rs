//! What counts as evidence that the server was replaced, and how new work is delayed afterwards.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use test_support::cluster::{Cluster, KEYS};
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::{acquire_when_available, instance_on_this_thread, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::sentinels::Sentinel;
use test_support::stalls::Stalls;
use test_support::twemproxy::Twemproxy;
use tokio::time::{Instant, sleep};
use tower_redis_lock::telemetry::names::LOST;
use tower_redis_lock::{LockGuard, Locker};

const WARNING: &str = "lock store may have been replaced";
const DELAY: Duration = ms(500);

/// A locker whose server has restarted while it was idle, and a time before that restart. The only
/// evidence is the id of the next connection.
async fn restarted_while_idle() -> (RedisServer, Locker, Instant) {
    let mut redis = RedisServer::start_aged().await;
    redis.use_connection_ids(200).await;
    let locker = instance_on_this_thread(&redis.url());
    take_turn(&locker, &key("k")).await;
    let before = Instant::now();
    redis.restart().await;
    (redis, locker, before)
}

/// The server was replaced after `before`. A busy machine can only make the delay longer.
async fn check_was_delayed(guard: LockGuard, before: Instant, logged: &Logged) {
    assert!(before.elapsed() >= DELAY, "new work started after {:?}", before.elapsed());
    let lines = logged.lines_with(WARNING);
    assert!(lines.first().is_some_and(|line| line.contains("WARN")), "{}", logged.text());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn try_acquire_after_a_redis_restart_is_delayed_but_succeeds() {
    let logged = Logged::start();
    let (_redis, locker, before) = restarted_while_idle().await;
    let guard = locker.try_guard(&key("k")).await.unwrap();
    check_was_delayed(guard, before, &logged).await;
    assert_eq!(logged.lines_with(WARNING).len(), 1, "{}", logged.text());
}

/// A stall of a third of this TTL lets a renewal time out.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn lock_with_a_ttl_shorter_than_the_failover_delay_is_renewed_until_its_work_starts() {
    check_in_one_of_four_rounds(async || {
        let logged = Logged::start();
        let (_redis, locker, before) = restarted_while_idle().await;
        let settings = locker.settings().to_builder().ttl(ms(300)).command_timeout(ms(100));
        let locker = locker.with_settings(settings.build().unwrap());
        let stalls = Stalls::measure();
        let waited = locker.with_lock_scoped(&key("k"), |_held| async { before.elapsed() }).await;
        if let Ok(waited) = waited {
            assert!(waited >= DELAY, "new work started after {waited:?}");
        }
        match (waited, &logged.lines_with("lock lost")[..]) {
            (Ok(_), []) => Ok(()),
            (result, losses) => Err(stalls.excuse(ms(100), &format!("{result:?}; losses: {losses:?}"))),
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn request_cancelled_during_the_failover_delay_releases_its_lock() {
    check_in_one_of_four_rounds(async || {
        let (redis, locker, before) = restarted_while_idle().await;
        let k = key("k");
        tokio::select! {
            biased;
            result = locker.acquire_unsupervised(&k) => {
                result.unwrap().release().await.unwrap();
                assert!(before.elapsed() >= DELAY, "new work started after {:?}", before.elapsed());
                return Err("the delay ended before the test cancelled the request".to_owned());
            }
            // The sleep lets the request read its answer.
            () = async { redis.until_key("p:k").await; sleep(ms(100)).await } => {}
        }
        redis.until_no_key("p:k", secs(10)).await;
        Ok(())
    })
    .await;
}

/// The runbook of `TowerLockLost` describes this.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn second_restart_during_the_failover_delay_counts_a_loss_although_the_work_then_succeeds() {
    check_in_one_of_four_rounds(async || {
        let recorded = Recorded::start();
        let (mut redis, locker, _) = restarted_while_idle().await;
        let (k, runs) = (key("k"), AtomicUsize::new(0));
        let work = locker.with_lock_scoped(&k, async |_held| runs.fetch_add(1, Ordering::Relaxed));
        let (result, ()) = tokio::join!(work, async {
            redis.until_key("p:k").await;
            redis.restart().await;
        });
        match (result, recorded.sum(LOST, &[])) {
            (Ok(0), 1.0) => Ok(()),
            other => Err(format!("the result and the losses: {other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn failed_connection_is_treated_as_a_failover_even_if_redis_client_ids_were_not_reset() {
    let (mut redis, logged) = (RedisServer::start_aged().await, Logged::start());
    let locker = instance_on_this_thread(&redis.url());
    take_turn(&locker, &key("k")).await;
    redis.kill();
    locker.try_guard(&key("other")).await.unwrap_err();
    let before = Instant::now();
    redis.restart().await;
    redis.use_connection_ids(200).await;
    check_was_delayed(acquire_when_available(&locker, &key("k")).await, before, &logged).await;
}

/// The old master becomes a replica, and keeps its connections.
#[tokio::test]
async fn read_only_error_is_treated_as_a_failover_even_if_redis_client_ids_were_not_reset() {
    let ((old, new), logged) =
        (tokio::join!(RedisServer::start_aged(), RedisServer::start_aged()), Logged::start());
    new.use_connection_ids(200).await;
    let endpoint = Proxy::to(old.addr()).await;
    let locker = instance_on_this_thread(&endpoint.url());
    take_turn(&locker, &key("k")).await;
    let before = Instant::now();
    endpoint.repoint(new.addr());
    let () = old.command(&["REPLICAOF", "127.0.0.1", &new.addr().port().to_string()]).await;
    check_was_delayed(acquire_when_available(&locker, &key("k")).await, before, &logged).await;
}

#[tokio::test]
async fn first_connections_of_a_process_are_not_treated_as_a_failover() {
    let logged = Logged::start();
    // twemproxy closes the first connection, because it does not know `HELLO`.
    let (redis, cluster, proxy) =
        tokio::join!(RedisServer::start(), Cluster::without_replicas(), Twemproxy::start(true));
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    // The ids of different servers say nothing about each other.
    cluster.nodes[0].use_connection_ids(200).await;
    for url in [&redis.url(), &format!("redis+sentinel://{}/m", sentinel.addr()), &cluster.url(), &proxy.url]
    {
        let locker = instance_on_this_thread(url);
        let keys = KEYS.map(|tag| key(&format!("{{{tag}}}")));
        let guards = locker.keep_all(&keys).await.unwrap();
        // The watch opens connections of its own.
        sleep(ms(400)).await;
        guards.release().await.unwrap();
        assert_eq!(logged.lines_with(WARNING), [""; 0], "{url}");
    }
}

#[tokio::test]
async fn connection_closed_by_the_redis_idle_timeout_is_not_treated_as_a_failover() {
    let (redis, logged) = (RedisServer::start_with(&["--timeout", "1"]).await, Logged::start());
    redis.until_aged().await;
    let locker = instance_on_this_thread(&redis.url());
    take_turn(&locker, &key("k")).await;
    let newer: u64 = redis.command(&["CLIENT", "ID"]).await;
    eventually("the server to close the connections of the locker", secs(20), async || {
        let clients: String = redis.command(&["CLIENT", "LIST"]).await;
        let id = |line: &str| line.split([' ', '=']).nth(1).unwrap().parse::<u64>().unwrap();
        clients.lines().all(|line| id(line) > newer)
    })
    .await;
    locker.try_guard(&key("k")).await.unwrap().release().await.unwrap();
    assert_eq!(logged.lines_with(WARNING), [""; 0]);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn hung_connection_is_treated_as_a_failover_but_a_slow_one_is_not() {
    let (redis, logged) = (RedisServer::start_aged().await, Logged::start());
    let faults: [fn(&Proxy); 2] = [|proxy| proxy.delay_replies(ms(400)), |proxy| proxy.swallow(1)];
    for (number, fault) in faults.into_iter().enumerate() {
        let (proxy, k) = (Proxy::to(redis.addr()).await, key(&format!("k{number}")));
        let locker = instance_on_this_thread(&proxy.url());
        take_turn(&locker, &k).await;
        let before = redis.connections_received().await;
        fault(&proxy);
        // After 60 % of the time limit, a command is sent on a new connection too.
        let settings = locker.settings().to_builder().command_timeout(ms(500)).build().unwrap();
        let guard = acquire_when_available(&locker.with_settings(settings), &k).await;
        proxy.delay_replies(ms(0));
        drop(guard);
        take_turn(&locker, &k).await;
        // One of the connections has asked for the number.
        assert!(redis.connections_received().await > before + 1, "no connection was replaced");
        assert_eq!(logged.lines_with(WARNING).len(), number, "{}", logged.text());
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn client_kill_under_load_fails_no_request_and_delays_each_process_at_most_once() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let lockers = [(); 3].map(|()| instance_on_this_thread(&redis.url()));
    let keys = ["a", "b", "c"].map(|name| (key(name), AtomicBool::new(false)));
    let (turns, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let client = async |locker: &Locker, (key, is_in_use): &(_, AtomicBool)| {
        while !is_over.load(Ordering::Relaxed) {
            let work = |_held| async {
                assert!(!is_in_use.swap(true, Ordering::Relaxed), "two holders");
                sleep(ms(20)).await;
                is_in_use.store(false, Ordering::Relaxed);
            };
            locker.with_lock_scoped(key, work).await.unwrap();
            turns.fetch_add(1, Ordering::Relaxed);
        }
    };
    let until_turns = async |count| {
        eventually("more turns", secs(30), async || turns.load(Ordering::Relaxed) >= count).await;
    };
    let kill = async {
        until_turns(30).await;
        let closed: usize = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
        assert!(closed >= lockers.len(), "{closed}");
        until_turns(turns.load(Ordering::Relaxed) + 60).await;
        is_over.store(true, Ordering::Relaxed);
    };
    let clients = lockers.iter().flat_map(|locker| keys.iter().map(|key| client(locker, key)));
    tokio::join!(join_all(clients), kill);
    assert!(logged.lines_with(WARNING).len() <= lockers.len(), "{}", logged.text());
}
