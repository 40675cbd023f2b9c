//! `GET /catalog/{id}`: one fill of a cache for all instances.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use http::{Method, StatusCode};
use test_support::cluster::Cluster;
use test_support::endpoint::Endpoint;
use test_support::eventually::eventually;
use test_support::http::{HttpClient, Version};
use test_support::orders_process::Orders;
use test_support::redis_server::{RedisServer, free_port};
use test_support::running::Running;
use test_support::sentinels::Sentinels;
use test_support::tls::Certificates;

async fn filled_at(http: &HttpClient, id: usize, work_ms: u64) -> u64 {
    let answer = http.get(&format!("/catalog/{id}?work_ms={work_ms}")).await;
    assert_eq!(answer.status, StatusCode::OK, "{}", answer.text());
    answer.json()["filled_at_us"].as_u64().unwrap()
}

async fn check_one_fill_for_each_id(
    orders: impl Fn() -> Orders,
    instances: usize,
    ids: usize,
    requests: usize,
) {
    // The longer wait is for slow machines.
    let instances = join_all((0..instances).map(|_| orders().max_wait("20s").start())).await;
    let clients: Vec<_> = instances.iter().map(|orders| HttpClient::new(orders.addr, Version::H2)).collect();
    // After one request, a client knows how many streams it may open, and the cache is connected.
    // On a busy machine, its first handshake can exceed its time limit.
    for http in &clients {
        eventually("the cache to be connected", Duration::from_secs(30), async || {
            http.get("/catalog/warm-up").await.is_served()
        })
        .await;
    }
    let requests = (0..requests).map(|n| filled_at(&clients[n % clients.len()], n % ids, 300));
    let values = join_all(requests).await.into_iter().enumerate().map(|(n, value)| (n % ids, value));
    assert_eq!(values.collect::<BTreeSet<_>>().len(), ids);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn thousand_requests_on_three_instances_share_one_cache_fill() {
    let redis = RedisServer::start().await;
    check_one_fill_for_each_id(|| Orders::on(&redis), 3, 1, 1000).await;
    assert!((1..=10_000).contains(&redis.pttl("orders:cache:catalog:0").await));
}

#[tokio::test]
async fn concurrent_requests_share_one_cache_fill_per_id_with_the_memory_store() {
    check_one_fill_for_each_id(Orders::in_memory, 1, 3, 30).await;
}

#[tokio::test]
async fn concurrent_requests_share_one_cache_fill_per_id_with_sentinel() {
    let group = Sentinels::start().await;
    let url = format!("redis+sentinel://{}/m/2", group.hosts());
    check_one_fill_for_each_id(|| Orders::at(&url), 2, 3, 30).await;
}

#[tokio::test]
async fn concurrent_requests_share_one_cache_fill_per_id_in_a_cluster() {
    let cluster = Cluster::shared().await;
    check_one_fill_for_each_id(|| Orders::at(&cluster.url()), 2, 9, 36).await;
}

#[tokio::test]
async fn concurrent_requests_share_one_cache_fill_per_id_over_tls() {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, true);
    let _redis = RedisServer::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let files = [("--redis-ca", "ca.pem"), ("--redis-cert", "client.pem"), ("--redis-key", "client.key")];
    let encrypted = || {
        let orders =
            Orders::at(&format!("rediss://127.0.0.1:{port}/")).option("--redis-server-name", "localhost");
        files.iter().fold(orders, |orders, (option, file)| orders.option(option, &certificates.path(file)))
    };
    check_one_fill_for_each_id(encrypted, 2, 3, 30).await;
}

#[tokio::test]
async fn waiting_request_takes_over_the_cache_fill_of_a_killed_instance() {
    let redis = RedisServer::start().await;
    let start = || Orders::on(&redis).ttl("6s").max_wait("10s").start();
    let (mut a, b) = tokio::join!(start(), start());
    let http = a.http.clone();
    let _filler = Running::start(async move { http.send(Method::GET, "/catalog/1?work_ms=60000").await });
    redis.until_key("orders:catalog:1").await;
    a.kill();
    let values = join_all((0..20).map(|_| filled_at(&b.http, 1, 50))).await;
    assert_eq!(BTreeSet::from_iter(values).len(), 1);
}

#[tokio::test]
async fn cache_answers_503_without_redis_and_recovers() {
    let mut redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("20s").start().await;
    let first = filled_at(&orders.http, 1, 0).await;
    redis.kill();
    assert_eq!(orders.http.get("/catalog/1").await.status, StatusCode::SERVICE_UNAVAILABLE);
    orders.log().until("cache failed").await;
    redis.restart().await;
    assert!(filled_at(&orders.http, 1, 0).await > first);
}

#[tokio::test]
async fn cache_reconnects_at_most_once_a_second_while_its_commands_fail() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).start().await;
    let () = redis.command(&["RPUSH", "orders:cache:catalog:1", "a list"]).await;
    let (before, started) = (redis.connections_received().await, Instant::now());
    for _ in 0..100 {
        assert_eq!(orders.http.get("/catalog/1").await.status, StatusCode::SERVICE_UNAVAILABLE);
    }
    // The first connection of the cache, that of the count, and those of the lock store.
    let others = 7;
    let opened = redis.connections_received().await - before;
    assert!(opened <= others + started.elapsed().as_secs(), "{opened} in {:?}", started.elapsed());
}

#[tokio::test]
async fn cache_serves_the_next_request_after_each_closed_connection() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).start().await;
    let () = redis.command(&["SET", "orders:cache:catalog:1", "7"]).await;
    for _ in 0..3 {
        assert_eq!(filled_at(&orders.http, 1, 0).await, 7);
        let _closed: usize = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    }
}

#[tokio::test]
async fn cache_finds_the_new_master_while_its_handshake_with_the_old_one_hangs() {
    let (mut old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let () = new.command(&["SET", "orders:cache:catalog:1", "7"]).await;
    let endpoint = Endpoint::to(old.addr());
    let orders = Orders::at(&endpoint.url(false)).start().await;
    old.pause().await;
    let before = endpoint.counts().accepted;
    let switch = async {
        eventually("the handshake", Duration::from_secs(20), async || endpoint.counts().accepted > before)
            .await;
        endpoint.switch(new.addr(), Duration::ZERO);
    };
    assert_eq!(tokio::join!(filled_at(&orders.http, 1, 0), switch).0, 7);
}

#[tokio::test]
async fn cache_fill_that_outlasts_all_waiting_clients_still_completes_for_later_clients() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).start().await;
    eventually("an answer", Duration::from_secs(20), async || {
        let http = HttpClient::new(orders.addr, Version::H1);
        tokio::time::timeout(Duration::from_secs(1), filled_at(&http, 1, 1500)).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn cache_accepts_a_quoted_url_and_an_unverified_certificate() {
    let (plain, encrypted) = tokio::join!(RedisServer::start(), RedisServer::start_over(true, &[]));
    let insecure = format!("rediss://localhost:{}/#insecure", encrypted.announced().port());
    for url in [format!("\"{}\"\r", plain.url()), insecure] {
        let orders = Orders::at(&url).start().await;
        eventually(&url, Duration::from_secs(20), async || orders.http.get("/catalog/1").await.is_served())
            .await;
    }
}

#[tokio::test]
async fn cache_leaves_a_demoted_master_without_failing_a_request_although_its_connection_is_new() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let endpoint = Endpoint::to(old.addr());
    let orders = Orders::at(&endpoint.url(false)).max_wait("20s").start().await;
    filled_at(&orders.http, 0, 0).await;
    endpoint.switch(new.addr(), Duration::ZERO);
    let () = old.command(&["REPLICAOF", "127.0.0.1", &new.addr().port().to_string()]).await;
    for id in 1..=10 {
        filled_at(&orders.http, id, 0).await;
    }
}
