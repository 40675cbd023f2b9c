//! Locks that are deleted or taken over while a handler runs.

use std::collections::BTreeSet;

use test_support::eventually::{ms, secs};
use test_support::http::HttpClient;
use test_support::http::Version;
use test_support::log_lines::Level;
use test_support::orders_process::{Orders, key_of, ship_path};
use test_support::redis_monitor::PttlSamples;
use test_support::redis_server::{RIVAL, RedisServer};
use test_support::running::{Running, ends};
use test_support::settled::{check_lost, check_no_orphans, check_settled};
#[cfg(target_os = "linux")]
use test_support::wall_clock::WallClock;

#[tokio::test]
async fn handler_in_notify_mode_finishes_after_a_takeover_and_keeps_the_new_lock_intact() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").notify_on_lost().start().await;
    let key = key_of("42");
    let shipping = orders.start_to_ship("42", 7000);
    redis.until_handler_runs("42").await;
    redis.rival_takes(&key).await;

    shipping.end().await.shipped();
    assert_eq!(redis.get(&key).await.as_deref(), Some(RIVAL));
    check_lost(&orders, &["taken_over"]).await;
    assert_eq!(orders.releases("released").await, 0.0);
    assert_eq!(orders.log().at_least(Level::Warn).len(), 1, "{:#?}", orders.log().all());
    check_settled(&orders, Some(1)).await;
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn wall_clock_jump_of_an_hour_neither_loses_the_lock_nor_distorts_the_hold_time() {
    const HOUR_US: i64 = 3_600_000_000;
    let check = async |jump, expected_us: i64| {
        let redis = RedisServer::start().await;
        let clock = WallClock::new();
        let orders = clock.of(Orders::on(&redis).ttl("6s")).start().await;
        let shipping = orders.start_to_ship("42", 12_000);
        redis.until_handler_runs("42").await;
        let samples = PttlSamples::of(&redis, &key_of("42"), ms(20)).await;
        clock.jump(jump);
        tokio::time::sleep(ms(7000)).await;
        let seen = samples.take();
        assert!(seen.iter().all(|left| (1..=6000).contains(left)), "{seen:?}");

        let shipped = shipping.end().await.shipped();
        let by_its_clock = shipped.end_us as i64 - shipped.start_us as i64;
        assert!((by_its_clock - expected_us).abs() < HOUR_US / 2, "the clock did not jump: {shipped:?}");
        let metrics = orders.metrics().await;
        check_lost(&orders, &[]).await;
        let held_s = metrics.sum("tower_lock_hold_duration_seconds_sum", &[]);
        assert!((0.0..60.0).contains(&held_s), "{held_s}");
        check_settled(&orders, Some(1)).await;
        check_no_orphans(&redis, secs(6)).await;
    };
    tokio::join!(check("+1h", HOUR_US), check("-1h", -HOUR_US));
}

#[tokio::test]
async fn release_deletes_the_lock_key_with_resp2_and_resp3() {
    let redis = RedisServer::start().await;
    for protocol in ["resp2", "resp3"] {
        let url = format!("{}?protocol={protocol}", redis.url());
        let orders = Orders::at(&url).max_wait("0s").start().await;
        for round in 0..500 {
            orders.ship("42", 0).await.shipped();
            if round % 50 == 0 {
                assert_eq!(redis.pttl(&key_of("42")).await, -2, "{protocol}, round {round}");
            }
        }
        assert_eq!(orders.releases("released").await, 500.0, "{protocol}");
        check_settled(&orders, Some(500)).await;
    }
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn processes_started_together_create_different_tokens() {
    const OF_EACH: usize = 1000;
    let redis = RedisServer::start().await;
    let (a, b) = tokio::join!(Orders::on(&redis).start(), Orders::on(&redis).start());
    let monitor = redis.monitor().await;
    let ships = |orders: &test_support::orders_process::RunningOrders, name: &'static str| {
        let http = HttpClient::new(orders.addr, Version::H2);
        Running::start(async move {
            for n in 0..OF_EACH / 10 {
                let ten = (0..10).map(|m| {
                    let (http, path) = (http.clone(), ship_path(&format!("{name}{n}-{m}"), 0));
                    Running::start(async move { http.post(&path).await })
                });
                ends(ten.collect()).await;
            }
        })
    };
    ends(vec![ships(&a, "a"), ships(&b, "b")]).await;

    monitor.catch_up(&redis).await;
    let sets = monitor.commands("SET");
    // Each request uses its own key, and repeated attempts use the same token.
    let keys: BTreeSet<_> = sets.iter().map(|set| &set.words[1]).collect();
    let tokens: BTreeSet<_> = sets.iter().map(|set| &set.words[2]).collect();
    assert_eq!(keys.len(), 2 * OF_EACH);
    assert_eq!(tokens.len(), keys.len(), "a token was used twice");
    for token in tokens {
        let digits = token.chars().filter(char::is_ascii_hexdigit).count();
        assert!(digits >= 32, "less than 32 digits: {token}");
    }
    check_settled(&a, Some(OF_EACH as u64)).await;
    check_settled(&b, Some(OF_EACH as u64)).await;
    check_no_orphans(&redis, secs(30)).await;
}
