//! The lock is released at the end of a request, and if the client, the service or Redis fails.

use http::{Method, StatusCode};
use test_support::eventually::{eventually, ms, secs};
use test_support::history::History;
use test_support::http::{Answer, HttpClient, Version, logged_holdings};
use test_support::log_lines::Level;
use test_support::orders_process::{Orders, RunningOrders, key_of, ship_path};
use test_support::proxy::Proxy;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::{Load, Running, ends};
use test_support::settled::{check_no_orphans, check_orphans_expire, check_settled};

/// Asserts that the lock is released when `disconnect` ends a request of a minute, with a TTL of 30
/// s and `--on-disconnect stop`.
async fn check_disconnect_releases(disconnect: impl AsyncFnOnce(&RunningOrders, &RedisServer)) {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).stop_on_disconnect().start().await;
    disconnect(&orders, &redis).await;
    redis.until_no_key(&key_of("42"), secs(15)).await;
    orders.ship("42", 0).await.shipped();

    assert_eq!(orders.log().at_least(Level::Warn), [""; 0], "a disconnect is not a warning");
    check_settled(&orders, Some(2)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn by_default_the_handler_keeps_its_lock_after_a_disconnect() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).start().await;
    let request = RawRequest::send(orders.addr, "POST", &ship_path("42", 60_000)).await;
    redis.until_handler_runs("42").await;
    request.hang_up();
    assert_eq!(orders.ship("42", 0).await.status, StatusCode::CONFLICT);
}

#[tokio::test]
async fn disconnect_releases_the_lock() {
    check_disconnect_releases(async |orders, redis| {
        let request = RawRequest::send(orders.addr, "POST", &ship_path("42", 60_000)).await;
        redis.until_handler_runs("42").await;
        request.hang_up();
    })
    .await;
}

#[tokio::test]
async fn tcp_reset_releases_the_lock() {
    check_disconnect_releases(async |orders, redis| {
        let request = RawRequest::send(orders.addr, "POST", &ship_path("42", 60_000)).await;
        redis.until_handler_runs("42").await;
        request.reset();
    })
    .await;
}

#[tokio::test]
async fn reset_http2_stream_releases_the_lock() {
    check_disconnect_releases(async |orders, redis| {
        let http = HttpClient::new(orders.addr, Version::H2);
        let another = http.clone();
        let request = Running::start(async move { another.post(&ship_path("42", 60_000)).await });
        redis.until_handler_runs("42").await;
        drop(request);
        let alive = http.get("/healthz").await;
        assert_eq!(alive.status, StatusCode::OK, "the connection still works: {alive:?}");
    })
    .await;
}

#[tokio::test]
async fn half_closed_connection_releases_the_lock_without_an_error() {
    check_disconnect_releases(async |orders, redis| {
        let request = RawRequest::send(orders.addr, "POST", &ship_path("42", 60_000)).await;
        redis.until_handler_runs("42").await;
        assert_eq!(request.close_sending_side().await, "");
    })
    .await;
}

#[tokio::test]
async fn sigterm_finishes_requests_and_releases_all_locks() {
    let redis = RedisServer::start_aged().await;
    let proxy = Proxy::to(redis.addr()).await;
    let mut orders = Orders::at(&proxy.url()).ttl("60s").start().await;
    proxy.delay_commands(ms(50));
    let all: Vec<_> = (0..20).map(|n| orders.start_to_ship(&format!("o{n}"), 8000)).collect();
    eventually("all handlers to run", secs(20), async || redis.order_locks().await.len() == 20).await;
    orders.terminate();

    for answer in ends(all).await {
        answer.shipped();
    }
    assert_eq!(orders.wait_exit(secs(30)).await.code(), Some(0), "{:#?}", orders.log().all());
    assert_eq!(redis.order_locks().await, [], "released, not left to expire");
}

#[tokio::test]
async fn sigterm_ends_an_idle_process_immediately() {
    let redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).start().await;
    orders.ship("42", 0).await.shipped();
    orders.terminate();
    assert_eq!(orders.wait_exit(secs(20)).await.code(), Some(0), "{:#?}", orders.log().all());
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn process_killed_at_any_moment_leaves_no_lock_without_expiry_and_no_second_holder() {
    const KILLS: usize = 10;
    let redis = RedisServer::start().await;
    let monitor = redis.monitor().await;
    let mut history = History::default();
    // On a busy machine, a process is often killed before its first handler has run.
    for kill in 0.. {
        if kill >= KILLS && history.len() > 10 {
            break;
        }
        assert!(kill < 10 * KILLS, "only {} handlers ran", history.len());
        let mut orders = Orders::on(&redis).ttl("1s").max_wait("200ms").start().await;
        let load = Load::start(&orders.http, 8, |client, round| {
            ship_path(&format!("o{}", client % 5), round as u64 % 4 * 10) + "&log=true"
        });
        tokio::time::sleep(ms(fastrand::u64(50..400))).await;
        orders.kill();
        for (key, left) in redis.order_locks().await {
            assert!((0..=1000).contains(&left), "{key} expires in {left} ms");
        }
        // Until then, its clients try to connect to a closed port.
        history.add(load.stop().await.iter().flatten().flat_map(Answer::holdings));
        history.add(logged_holdings(&orders.log().to_end().await));
    }

    history.check();
    check_orphans_expire(&redis, secs(1)).await;
    monitor.catch_up(&redis).await;
    for set in monitor.commands("SET") {
        let words: Vec<_> = set.words.iter().map(|word| word.to_ascii_uppercase()).collect();
        let has_expiry = words.contains(&"NX".to_owned()) && words.contains(&"PX".to_owned());
        assert!(has_expiry, "{set:?}");
    }
}

#[tokio::test]
async fn failed_release_does_not_change_the_response() {
    for mode in ["before-response", "background"] {
        let mut redis = RedisServer::start().await;
        let orders = Orders::on(&redis).option("--release", mode).start().await;
        let shipping = orders.start_to_ship("42", 4000);
        orders.until_handler_has_its_token().await;
        redis.kill();

        shipping.end().await.shipped();
        eventually("the failed release to be counted", secs(10), async || {
            orders.releases("error").await == 1.0
        })
        .await;
        eventually("a warning in the log", secs(10), async || !orders.log().at_least(Level::Warn).is_empty())
            .await;
        assert_eq!(orders.acquisitions("contended").await, 0.0);
        check_settled(&orders, Some(1)).await;
    }
}

#[tokio::test]
async fn requests_during_shutdown_get_a_response() {
    let redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).max_wait("60s").start().await;
    let holder = orders.start_to_ship("42", 4000);
    redis.until_handler_runs("42").await;
    let (http, path) = (orders.http.clone(), ship_path("42", 0));
    let waiter = Running::start(async move { http.send(Method::POST, &path).await });
    eventually("the second to wait", secs(10), async || {
        orders.metrics().await.sum("tower_lock_waiting", &[]) == 1.0
    })
    .await;
    orders.terminate();

    holder.end().await.shipped();
    // Either shipped after the holder, or refused because the service shuts down.
    let answer = waiter.end().await.expect("an answer");
    assert!([StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE].contains(&answer.status), "{answer:?}");
    assert_eq!(orders.wait_exit(secs(30)).await.code(), Some(0), "{:#?}", orders.log().all());
    assert_eq!(redis.order_locks().await, []);
}
