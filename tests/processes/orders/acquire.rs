//! Acquiring over HTTP: waiting, outages, unknown results.

use std::time::Instant;

use test_support::eventually::{eventually, ms, secs};
use test_support::history::check_exclusive;
use test_support::http::Refusal;
use test_support::orders_process::{Orders, RunningOrders, key_of, ship_path};
use test_support::proxy::Proxy;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::ends;
use test_support::settled::{check_no_orphans, check_settled};

async fn until_waiting(orders: &RunningOrders, requests: f64) {
    eventually(&format!("{requests} requests to wait"), secs(20), async || {
        orders.metrics().await.sum("tower_lock_waiting", &[]) == requests
    })
    .await;
}

/// Sends a request while Redis accepts commands and does not answer, and one after it works again.
async fn check_recovery(orders: &RunningOrders, fail: impl AsyncFnOnce(), recover: impl AsyncFnOnce()) {
    let mut requests = orders.ship_when_available("42").await;
    fail().await;
    let start = Instant::now();
    orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
    // 300 ms to wait and 500 ms for a command, and extra time for a busy machine.
    assert!(start.elapsed() < secs(8), "{:?}", start.elapsed());
    recover().await;
    // After an outage of over a second, requests are refused until the next probe.
    requests += 1 + orders.ship_when_available("42").await;
    check_settled(orders, Some(requests)).await;
}

#[tokio::test]
async fn request_with_a_paused_redis_gets_503_in_time() {
    let redis = tokio::sync::Mutex::new(RedisServer::start().await);
    let orders = Orders::on(&*redis.lock().await).max_wait("300ms").default_timeout().start().await;
    let fail = async || redis.lock().await.pause().await;
    check_recovery(&orders, fail, async || redis.lock().await.resume()).await;
    check_no_orphans(&*redis.lock().await, secs(30)).await;
}

#[tokio::test]
async fn request_gets_200_if_redis_stalls_for_less_than_the_chosen_command_timeout() {
    let mut redis = RedisServer::start().await;
    let orders = Orders::on(&redis).default_timeout().option("--command-timeout", "10s");
    let orders = orders.max_wait("0s").start().await;
    redis.pause().await;
    let shipping = orders.start_to_ship("42", 0);
    tokio::time::sleep(secs(2)).await;
    redis.resume();
    shipping.end().await.shipped();
    assert_eq!(orders.metrics().await.sum("tower_lock_store_errors_total", &[]), 0.0);
}

#[tokio::test]
async fn request_over_a_half_open_connection_gets_503_in_time() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let orders = Orders::at(&proxy.url()).max_wait("300ms").default_timeout().start().await;
    check_recovery(&orders, async || proxy.freeze(), async || proxy.unfreeze()).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn request_gets_503_in_time_if_redis_accepts_connections_but_never_replies() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let orders = Orders::at(&proxy.url()).max_wait("300ms").default_timeout().start().await;
    let fail = async || {
        proxy.freeze();
        proxy.close_all();
    };
    check_recovery(&orders, fail, async || proxy.unfreeze()).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiters_retry_their_acquire_commands_at_different_times() {
    const WAITERS: usize = 200;
    let redis = RedisServer::start().await;
    let start = || Orders::on(&redis).ttl("5m").max_wait("55s").start();
    let instances = [start().await, start().await];
    redis.rival_takes(&key_of("42")).await;
    let monitor = redis.monitor().await;
    let all = (0..WAITERS).map(|n| instances[n % 2].start_to_ship("42", 0)).collect();
    tokio::time::sleep(secs(3)).await;
    monitor.catch_up(&redis).await;
    let attempts = monitor.naming(&key_of("42"));
    let () = redis.command(&["DEL", &key_of("42")]).await;
    let holdings: Vec<_> = ends(all).await.iter().map(|answer| answer.shipped()).collect();
    check_exclusive(&holdings);

    let first = attempts.first().expect("an attempt").at_us;
    let mut in_10_ms = std::collections::BTreeMap::new();
    // The first attempts are simultaneous, the later ones must not be.
    for attempt in attempts.iter().filter(|attempt| attempt.at_us > first + 1_000_000) {
        *in_10_ms.entry(attempt.at_us / 10_000).or_insert(0) += 1;
    }
    let most = in_10_ms.values().max().copied().unwrap_or_default();
    assert!(most < WAITERS / 4, "{most} of {WAITERS} sent within 10 ms");
    for orders in &instances {
        check_settled(orders, Some(WAITERS as u64 / 2)).await;
    }
    check_no_orphans(&redis, secs(300)).await;
}

#[tokio::test]
async fn all_connected_waiters_are_served() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("20s").stop_on_disconnect().start().await;
    let holder = RawRequest::send(orders.addr, "POST", &ship_path("42", 60_000)).await;
    redis.until_handler_runs("42").await;
    let connected: Vec<_> = (0..15).map(|_| orders.start_to_ship("42", 20)).collect();
    let mut disconnecting = Vec::new();
    for _ in 0..5 {
        disconnecting.push(RawRequest::send(orders.addr, "POST", &ship_path("42", 20)).await);
    }
    until_waiting(&orders, 20.0).await;
    disconnecting.into_iter().for_each(RawRequest::reset);

    until_waiting(&orders, 15.0).await;
    holder.hang_up();

    // `max_wait` of 20 s is below the TTL of 30 s, so no waiter acquires an expired lock.
    let holdings: Vec<_> = ends(connected).await.iter().map(|answer| answer.shipped()).collect();
    check_exclusive(&holdings);
    assert_eq!(orders.acquisitions("cancelled").await, 5.0);
    assert_eq!(orders.acquisitions("contended").await, 0.0);
    assert!(orders.metric("tower_lock_contention_total", &[]).await >= 1.0);
    check_settled(&orders, Some(21)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn request_for_a_held_lock_gets_409_with_a_short_max_wait_and_200_with_a_long_one() {
    let redis = RedisServer::start().await;
    let start = |wait: &'static str| Orders::on(&redis).max_wait(wait).start();
    let (none, short, long) = tokio::join!(start("0s"), start("200ms"), start("30s"));
    let holder = long.start_to_ship("42", 8000);
    redis.until_key(&key_of("42")).await;
    let begin = Instant::now();
    let (patient, brief) = (long.start_to_ship("42", 0), short.start_to_ship("42", 0));
    none.ship("42", 0).await.refused(Refusal::Contended);
    brief.end().await.refused(Refusal::Contended);
    assert!(begin.elapsed() >= ms(200), "refused after {:?}", begin.elapsed());

    check_exclusive(&[holder.end().await.shipped(), patient.end().await.shipped()]);
    check_settled(&none, Some(1)).await;
    check_settled(&short, Some(1)).await;
    check_settled(&long, Some(2)).await;
    check_no_orphans(&redis, secs(30)).await;
}
