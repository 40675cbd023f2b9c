//! The guarantees of the README, with real processes and a real Redis.

use http::StatusCode;
use test_support::eventually::{eventually, ms, secs};
use test_support::history::check_exclusive;
use test_support::http::Refusal;
use test_support::orders_process::{Orders, key_of, ship_path};
use test_support::redis_monitor::PttlSamples;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, count, ends};
use test_support::settled::{check_no_orphans, check_settled};

#[tokio::test]
async fn one_of_ten_simultaneous_requests_gets_200_and_nine_get_409() {
    let orders = Orders::in_memory().max_wait("0s").start().await;
    let all = (0..10).map(|_| orders.start_to_ship("42", 6000)).collect();
    let answers = ends(all).await;

    assert_eq!(count(&answers, StatusCode::OK), 1, "{answers:?}");
    for refused in answers.iter().filter(|answer| answer.status != StatusCode::OK) {
        refused.refused(Refusal::Contended);
        let seconds: u64 = refused.header("retry-after").unwrap().parse().unwrap();
        assert!(seconds <= 30, "never above the ttl: {refused:?}");
        assert!(!refused.text().contains("42"), "the response shows the key: {refused:?}");
    }
    orders.ship("42", 0).await.shipped();
    check_settled(&orders, Some(11)).await;
}

#[tokio::test]
async fn two_instances_never_handle_one_order_at_the_same_time() {
    let redis = RedisServer::start().await;
    check_two_instances(&redis, &redis.url()).await;
}

#[tokio::test]
async fn two_instances_never_handle_one_order_concurrently_even_without_redis_notifications() {
    let redis = RedisServer::start().await;
    let url = redis.url_without_tracking().await;
    check_two_instances(&redis, &url).await;
}

async fn check_two_instances(redis: &RedisServer, url: &str) {
    let names = ["a", "b", "c", "d", "e"];
    let mut samples = Vec::new();
    for name in names {
        samples.push(PttlSamples::of(redis, &key_of(name), ms(5)).await);
    }
    let monitor = redis.monitor().await;
    // A request waits for up to 39 others, and each can take a second on a busy machine. The TTL is
    // longer than the wait, so a lock that is not released causes a 409.
    let start = || Orders::at(url).ttl("5m").max_wait("3m").start();
    let instances = [start().await, start().await];
    let request = |n: usize| {
        let http = instances[n % 2].http.with_bound(secs(240));
        Running::start(async move { http.post(&ship_path(names[n / 2 % 5], 20)).await })
    };
    let answers = ends((0..200).map(request).collect()).await;

    let holdings: Vec<_> = answers.iter().map(|answer| answer.shipped()).collect();
    check_exclusive(&holdings);
    let seen: Vec<i64> = samples.iter().flat_map(PttlSamples::take).collect();
    assert!(seen.iter().any(|left| *left > 0), "no key was sampled while it existed");
    assert!(!seen.contains(&-1), "a key without expiry was seen");
    monitor.catch_up(redis).await;
    for set in names.iter().flat_map(|name| monitor.commands_on("SET", &key_of(name))) {
        let words: Vec<_> = set.words.iter().map(|word| word.to_ascii_uppercase()).collect();
        assert!(words.contains(&"PX".to_owned()), "set without an expiry: {set:?}");
    }
    for orders in &instances {
        check_settled(orders, Some(100)).await;
    }
    assert_eq!(redis.order_locks().await, [], "all locks were released");
}

#[tokio::test]
async fn lock_of_a_killed_process_is_free_after_its_ttl() {
    let redis = RedisServer::start().await;
    let mut killed = Orders::on(&redis).ttl("6s").start().await;
    let other = Orders::on(&redis).ttl("6s").max_wait("20s").start().await;
    let http = killed.http.clone();
    let shipping =
        Running::start(async move { http.send(http::Method::POST, &ship_path("42", 60_000)).await });
    redis.until_handler_runs("42").await;
    killed.kill();

    assert!(shipping.end().await.is_err(), "a killed process does not answer");
    let left = redis.pttl(&key_of("42")).await;
    assert!((-2..=6000).contains(&left) && left != -1, "{left}");
    other.ship("42", 0).await.shipped();
    check_settled(&other, Some(1)).await;
    check_no_orphans(&redis, secs(6)).await;
}

#[tokio::test]
async fn requests_get_503_while_redis_is_stopped_and_200_after_its_restart() {
    let mut redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("300ms").start().await;
    orders.ship("42", 0).await.shipped();
    redis.kill();
    orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
    redis.restart().await;
    // After an outage of over a second, requests are refused until the next probe.
    orders.ship_when_available("42").await;

    assert!(orders.acquisitions("error").await >= 1.0);
    check_settled(&orders, None).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn uncontended_request_costs_two_commands() {
    const REQUESTS: u64 = 500;
    let redis = RedisServer::start_aged().await;
    let orders = Orders::on(&redis).start().await;
    let export = |order: String| format!("/orders/{order}/export?chunks=1&chunk_ms=0");
    // The first release sends its script.
    orders.http.get(&export("warm-up".to_owned())).await;

    let before = redis.calls().await;
    for n in 0..REQUESTS {
        let answer = orders.http.get(&export(format!("o{n}"))).await;
        assert_eq!(answer.status, StatusCode::OK, "{answer:?}");
    }
    let after = redis.calls().await;
    let grown = |name: &str| after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0);
    assert_eq!(grown("set"), REQUESTS);
    assert_eq!(grown("evalsha") + grown("eval"), REQUESTS);
    assert_eq!(grown("ping"), 0);
    // Sent with the SET, and called by the script of the release for the lock and its queue.
    assert!(grown("get") <= 3 * REQUESTS, "{after:?}");
    check_settled(&orders, Some(REQUESTS + 1)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn route_without_the_layer_sends_no_command() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).start().await;
    let monitor = redis.monitor().await;
    let shipping = orders.start_to_ship("42", 500);
    redis.until_handler_runs("42").await;
    let answer = orders.http.get("/orders/42").await;
    assert_eq!(answer.status, StatusCode::OK, "{answer:?}");
    let health = orders.http.get("/healthz").await;
    assert_eq!(health.status, StatusCode::OK, "{health:?}");

    shipping.end().await.shipped();
    monitor.catch_up(&redis).await;
    assert_eq!(monitor.commands("SET").len(), 1);
    check_settled(&orders, Some(1)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn fail_open_request_runs_unlocked_only_while_redis_is_down() {
    let mut redis = RedisServer::start().await;
    let orders = Orders::on(&redis).option("--on-store-error", "proceed").max_wait("0s");
    let orders = orders.start().await;
    let shipping = orders.start_to_ship("42", 6000);
    redis.until_handler_runs("42").await;
    orders.ship("42", 0).await.refused(Refusal::Contended);
    shipping.end().await.shipped();
    redis.kill();
    let unguarded = orders.ship("42", 0).await;
    assert_eq!(unguarded.status, StatusCode::OK, "{unguarded:?}");
    assert!(unguarded.json()["fencing_token"].is_null(), "no lock, no token: {unguarded:?}");

    let bypassed = orders.metric("tower_lock_bypassed_total", &[("reason", "fail_open")]).await;
    assert_eq!(bypassed, 1.0);
    check_settled(&orders, Some(3)).await;
}

#[tokio::test]
async fn invalid_option_ends_the_program_with_an_error_that_names_it() {
    let bad = [
        ("--ttl", "0s"),
        ("--ttl", "9ms"),
        ("--ttl", "long"),
        ("--max-wait", "soon"),
        ("--command-timeout", "0s"),
        ("--command-timeout", "11s"),
        ("--release", "never"),
        ("--on-lost", "ignore"),
        ("--on-store-error", "retry"),
        ("--max-hold", "0s"),
        ("--redis-url", "not a url"),
        ("--listen", "nowhere"),
    ];
    for (name, value) in bad {
        let mut process = Orders::in_memory().option(name, value).spawn();
        let status = process.wait_exit(secs(20)).await;
        assert_eq!(status.code(), Some(2), "{name} {value}: {:?}", process.stderr.all());
        eventually(&format!("{name} to be named"), secs(15), async || process.stderr.find(name).is_some())
            .await;
    }
}

#[tokio::test]
async fn ttl_is_sent_in_milliseconds_with_acquisition_and_renewal() {
    let redis = RedisServer::start().await;
    for (number, (ttl, expected)) in [("5500ms", 5500), ("6s", 6000), ("1h", 3_600_000)].iter().enumerate() {
        let orders = Orders::on(&redis).env("LOCK_TTL", ttl).start().await;
        let order = number.to_string();
        let monitor = redis.monitor().await;
        orders.ship(&order, if *expected <= 6000 { *expected } else { 0 }).await.shipped();
        monitor.catch_up(&redis).await;
        let set = monitor.commands_on("SET", &key_of(&order)).remove(0);
        assert!(set.words.contains(&expected.to_string()), "{set:?}");
        for renewal in monitor.commands_on("PEXPIRE", &key_of(&order)) {
            assert_eq!(renewal.words[2], expected.to_string(), "{renewal:?}");
        }
        if *expected <= 6000 {
            assert!(!monitor.commands_on("PEXPIRE", &key_of(&order)).is_empty(), "renewed");
        }
        check_settled(&orders, Some(1)).await;
    }
    check_no_orphans(&redis, secs(3600)).await;
}
