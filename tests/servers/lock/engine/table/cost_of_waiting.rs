//! How many scripts a turn costs while many processes wait. Each locker stands for a process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::{instance_on_this_thread, take_turn};
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::Running;
use test_support::stalls::{OVERLOADED_WAITER, Stalls};
use tokio::time::sleep;

const INSTANCES: u64 = 32;
/// The length of a turn on a quiet machine.
const TURN: Duration = ms(60);
/// How many times per second a waiter may ask while the lock does not change hands.
const POLLS: f64 = 5.0;

/// Each instance has one caller in a loop, with a handler of 50 ms.
///
/// On a busy machine, turns take longer, and the polls of that additional time do not count.
async fn check_scripts_for_a_turn(redis: &RedisServer, url: &str, most: u64) {
    let turns = Arc::new(AtomicU64::new(0));
    let start_caller = |_| {
        let (locker, turns) = (instance_on_this_thread(url), Arc::clone(&turns));
        Running::start(async move {
            loop {
                locker.with_lock(&key("k"), |_held| sleep(ms(50))).await.unwrap();
                turns.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    let callers: Vec<_> = (0..INSTANCES).map(start_caller).collect();
    let counts_after = async |count| {
        eventually("more turns", secs(60), async || turns.load(Ordering::Relaxed) >= count).await;
        let calls = redis.calls().await;
        let scripts: u64 = ["eval", "evalsha"].iter().filter_map(|name| calls.get(*name)).sum();
        (turns.load(Ordering::Relaxed), scripts)
    };
    // The first turns include the arrival of all callers.
    let mut before = counts_after(10).await;
    check_in_one_of_four_rounds(async || {
        let (start, stalls) = (Instant::now(), Stalls::measure());
        let after = counts_after(before.0 + INSTANCES).await;
        let turns = after.0 - before.0;
        let delay = start.elapsed().saturating_sub(TURN * turns as u32);
        let polls = (delay.as_secs_f64() * POLLS) as u64 * INSTANCES;
        let scripts = (after.1 - before.1).saturating_sub(polls) / turns;
        before = after;
        if scripts <= most {
            Ok(())
        } else {
            Err(stalls.excuse(OVERLOADED_WAITER, &format!("{scripts} scripts for a turn")))
        }
    })
    .await;
    assert!(!callers.iter().any(Running::has_ended), "a request has failed");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquisition_with_32_waiting_instances_costs_at_most_30_scripts_with_notifications() {
    let redis = RedisServer::start().await;
    check_scripts_for_a_turn(&redis, &redis.url(), 30).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquisition_with_32_waiting_instances_costs_at_most_35_scripts_with_polling() {
    let redis = RedisServer::start().await;
    check_scripts_for_a_turn(&redis, &redis.url_without_tracking().await, 35).await;
}

/// "Load and overload" in `reference/operations.md` states this. Keys with one hash tag share their mark.
#[tokio::test]
async fn free_key_costs_one_script_and_two_after_a_key_with_the_same_mark_had_a_waiter() {
    let redis = RedisServer::start().await;
    let locker = instance_on_this_thread(&redis.url());
    take_turn(&locker, &key("first")).await;
    let monitor = redis.monitor().await;
    let scripts_of = async |name: &str| {
        take_turn(&locker, &key(name)).await;
        monitor.catch_up(&redis).await;
        monitor.naming(&format!("p:{name}")).iter().filter(|sent| sent.words[0].starts_with("EVAL")).count()
    };
    assert_eq!(scripts_of("{a}before").await, 1);
    redis.rival_takes("p:{a}busy").await;
    locker.guard_within(&key("{a}busy"), ms(1)).await.unwrap_err();
    assert_eq!((scripts_of("{a}after").await, scripts_of("{b}after").await), (2, 1));
}
