//! Processes that end with SIGTERM while they work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::{Method, StatusCode};
use parking_lot::Mutex;
use test_support::eventually::{ms, secs};
use test_support::history::History;
use test_support::http::{HttpClient, Version};
use test_support::orders_process::{Orders, key_of, ship_path};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

#[tokio::test]
async fn shutdown_leaves_the_lock_of_a_stuck_handler_but_not_of_a_get_stream_or_a_cache_fill() {
    let redis = RedisServer::start_aged().await;
    let mut orders = Orders::on(&redis).ttl("5m").option("--drain-limit", "1s").start().await;
    let mut client = TcpStream::connect(orders.addr).await.unwrap();
    client
        .write_all(b"GET /orders/1/export?chunks=1000&chunk_ms=500 HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let stuck = orders.start_to_ship("2", 60_000);
    let http = orders.http.clone();
    let _filling = Running::start(async move { http.send(Method::GET, "/catalog/3?work_ms=60000").await });
    for key in [&key_of("1"), &key_of("2"), "orders:catalog:3"] {
        redis.until_key(key).await;
    }

    orders.terminate();
    assert!(orders.wait_exit(secs(20)).await.success());
    let left: Vec<_> = redis.order_locks().await.into_iter().map(|(key, _ttl)| key).collect();
    assert_eq!((left, redis.get("orders:catalog:3").await), (vec![key_of("2")], None));
    assert_eq!(stuck.end().await.status, StatusCode::INTERNAL_SERVER_ERROR);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn rolling_deployment_under_load_causes_no_overlapping_holders_and_no_refused_request() {
    let redis = RedisServer::start().await;
    let start = || Orders::on(&redis).ttl("5m").max_wait("20s").start();
    let mut instances = [start().await, start().await, start().await];
    let addresses = Arc::new(Mutex::new(instances.iter().map(|orders| orders.addr).collect::<Vec<_>>()));
    let is_done = Arc::new(AtomicBool::new(false));
    let client = |number: usize| {
        let (addresses, is_done) = (Arc::clone(&addresses), Arc::clone(&is_done));
        Running::start(async move {
            let mut holdings = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                let http = HttpClient::new(addresses.lock()[number % 3], Version::H1);
                // As a load balancer, this tries again if an instance has closed its port.
                match http.send(Method::POST, &ship_path("42", 30)).await {
                    Ok(answer) => holdings.push(answer.shipped()),
                    Err(_) => sleep(ms(20)).await,
                }
            }
            holdings
        })
    };
    let clients = (0..6).map(client).collect();
    for (index, instance) in instances.iter_mut().enumerate() {
        sleep(ms(500)).await;
        instance.terminate();
        assert!(instance.wait_exit(secs(25)).await.success());
        assert_eq!(instance.log().all().iter().filter(|line| line.contains("lock lost")).count(), 0);
        *instance = start().await;
        addresses.lock()[index] = instance.addr;
    }
    is_done.store(true, Ordering::Relaxed);
    let mut history = History::default();
    history.add(ends(clients).await.into_iter().flatten());
    assert!(history.len() > 10);
    history.check();
    assert_eq!(redis.order_locks().await, []);
}
