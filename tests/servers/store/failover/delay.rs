//! New work is delayed if its connection may lead to another server, and only then.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::front::{Verdict, front};
use test_support::instances::{acquire_when_available, instance_on_this_thread, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::stalls::{PAUSED_HOLDER, Stalls};
use tokio::time::{Instant, sleep};
use tower_redis_lock::telemetry::names::STORE_DELAYED;
use tower_redis_lock::{KeeperMode, Locker, RedisStore};

use crate::store::setups::haproxy;

const DELAY: Duration = ms(500);

fn with_defaults(url: &str) -> Locker {
    Locker::builder(RedisStore::new(url).unwrap(), "p:").keeper(KeeperMode::Task).build().unwrap()
}

/// Closes the connections whose last command has one of these names.
async fn close_connections_after(redis: &RedisServer, commands: &[&str]) -> usize {
    let clients: String = redis.command(&["CLIENT", "LIST"]).await;
    let is_wanted = |line: &&str| commands.iter().any(|command| line.contains(&format!("cmd={command} ")));
    let ids: Vec<_> =
        clients.lines().filter(is_wanted).map(|line| line.split([' ', '=']).nth(1).unwrap()).collect();
    for id in &ids {
        let _: usize = redis.command(&["CLIENT", "KILL", "ID", id]).await;
    }
    ids.len()
}

/// `old` hangs while three instances hold a lock each. After 1.5 s, `switch` leads `address` to a
/// server without these locks. Each instance then asks for the lock of the next one.
async fn check_silent_host(
    mut old: RedisServer,
    address: SocketAddr,
    switch: impl AsyncFnOnce(),
) -> Result<(), String> {
    let lockers = [(); 3].map(|()| with_defaults(&format!("redis://{address}/")));
    let keys = ["a", "b", "c"].map(key);
    let held = join_all((0..3).map(|index| acquire_when_available(&lockers[index], &keys[index]))).await;
    sleep(ms(400)).await;
    old.pause().await;
    let began = Instant::now();
    let stalls = Stalls::measure();
    let take_next = async |index: usize| {
        let next = (index + 1) % 3;
        let _guard = acquire_when_available(&lockers[index], &keys[next]).await;
        (began.elapsed(), held[next].held().is_held())
    };
    let switch = async {
        sleep(ms(1500)).await;
        switch().await;
    };
    let (started, ()) = tokio::join!(join_all((0..3).map(take_next)), switch);
    // A stall can only prolong the delay.
    assert!(
        started.iter().all(|(after, _)| *after >= ms(1500) + DELAY),
        "new work started early: {started:?}"
    );
    if started.iter().any(|(_, overlaps)| *overlaps) {
        return Err(stalls.excuse(PAUSED_HOLDER, &format!("two holders: {started:?}")));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn each_instance_delays_new_locks_after_failover_from_an_unresponsive_host() {
    check_in_one_of_four_rounds(async || {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        new.use_connection_ids(200).await;
        let endpoint = Proxy::to(old.addr()).await;
        check_silent_host(old, endpoint.addr(), async || endpoint.repoint(new.addr())).await
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn each_instance_delays_new_locks_after_failover_even_if_haproxy_keeps_the_hung_master() {
    check_in_one_of_four_rounds(async || {
        let old = RedisServer::start().await;
        let new = RedisServer::start_with(&["--replicaof", "127.0.0.1", "1"]).await;
        new.use_connection_ids(200).await;
        let check =
            "option tcp-check\n tcp-check send ROLE\\r\\n\n tcp-check expect string master\n balance first";
        let servers =
            format!("server new {} check inter 100ms rise 1 fall 1\n server old {}", new.addr(), old.addr());
        let (address, _haproxy) = haproxy(&format!("{check}\n {servers}")).await;
        // HAProxy takes a server for healthy until its first check.
        sleep(secs(1)).await;
        let promote = async || new.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
        check_silent_host(old, address.parse().unwrap(), promote).await
    })
    .await;
}

/// The `command_timeout` is 5 s, so the request is not sent again before its connection is closed.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn connection_that_hangs_for_1_s_and_then_closes_is_treated_as_a_failover() {
    let (mut old, new) = tokio::join!(RedisServer::start_aged(), RedisServer::start_aged());
    new.use_connection_ids(200).await;
    let (endpoint, recorded) = (Proxy::to(old.addr()).await, Recorded::start());
    let (locker, key) = (instance_on_this_thread(&endpoint.url()), key("k"));
    take_turn(&locker, &key).await;
    old.pause().await;
    let switch = async {
        sleep(secs(1)).await;
        endpoint.repoint(new.addr());
        endpoint.close_all();
    };
    tokio::join!(take_turn(&locker, &key), switch);
    assert_eq!(recorded.sum(STORE_DELAYED, &[]), 1.0);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn closed_auxiliary_connection_does_not_delay_new_locks_but_a_later_failover_does() {
    let (old, new) = tokio::join!(RedisServer::start_aged(), RedisServer::start_aged());
    new.use_connection_ids(200).await;
    let (endpoint, recorded) = (Proxy::to(old.addr()).await, Recorded::start());
    let locker = instance_on_this_thread(&endpoint.url());
    let _long = acquire_when_available(&locker, &key("long")).await;
    // The holder sends `HELLO` on the connection of its renewals, as soon as that is open.
    eventually("all connections", secs(20), async || {
        old.command::<String>(&["CLIENT", "LIST"]).await.lines().count() >= 4
    })
    .await;
    sleep(ms(500)).await;
    take_turn(&locker, &key("k")).await;
    eventually("a side connection", secs(20), async || close_connections_after(&old, &["hello"]).await > 0)
        .await;
    for _ in 0..15 {
        sleep(ms(100)).await;
        take_turn(&locker, &key("k")).await;
    }
    assert_eq!(recorded.sum(STORE_DELAYED, &[]), 0.0);

    check_in_one_of_four_rounds(async || {
        let stalls = Stalls::measure();
        take_turn(&locker, &key("k")).await;
        let before = Instant::now();
        endpoint.repoint(new.addr());
        endpoint.close_all();
        take_turn(&locker, &key("k")).await;
        let is_delayed = before.elapsed() >= DELAY && recorded.sum(STORE_DELAYED, &[]) > 0.0;
        // A process that has sent nothing for 0.9 s counts as idle, and can miss a failover.
        if is_delayed {
            Ok(())
        } else {
            Err(stalls.excuse(ms(900), &format!("new work started after {:?}", before.elapsed())))
        }
    })
    .await;
}

#[tokio::test]
async fn idle_timeout_during_a_process_freeze_is_not_treated_as_a_failover() {
    let (redis, recorded) = (RedisServer::start_with(&["--timeout", "1"]).await, Recorded::start());
    redis.until_aged().await;
    let locker = instance_on_this_thread(&redis.url());
    for _ in 0..2 {
        take_turn(&locker, &key("k")).await;
        std::thread::sleep(secs(3));
        sleep(ms(5)).await;
    }
    take_turn(&locker, &key("k")).await;
    assert_eq!(recorded.sum(STORE_DELAYED, &[]), 0.0);
}

/// Imitates Envoy, which says 0 to each connection, and proxies that count on their own.
#[tokio::test]
async fn constant_or_decreasing_client_ids_from_a_proxy_are_not_treated_as_a_failover() {
    let ids: [fn(usize) -> usize; 2] = [|_| 0, |number| 1000 - number];
    for id in ids {
        let (redis, recorded) = (RedisServer::start_aged().await, Recorded::start());
        let url = front(&redis, move |words, number| match words {
            ["HELLO"] => Verdict::Send(
                ["EVAL", &format!("return {{'id', {}}}", id(number)), "0"].map(Into::into).into(),
            ),
            ["HELLO", "3"] => Verdict::Refuse("NOPROTO unsupported protocol version".to_owned()),
            _ => Verdict::Pass,
        });
        let locker = instance_on_this_thread(&url);
        let _long = acquire_when_available(&locker, &key("long")).await;
        for _ in 0..10 {
            sleep(ms(100)).await;
            take_turn(&locker, &key("k")).await;
        }
        assert!(redis.connections_received().await > 2, "the holder has opened further connections");
        assert_eq!(recorded.sum(STORE_DELAYED, &[]), 0.0);
    }
}
