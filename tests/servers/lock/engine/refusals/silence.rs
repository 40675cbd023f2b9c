//! Commands get no reply, because Redis hangs or because their connection's runtime is blocked.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, tolerant};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::service::{post, proceeding, send};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tower_redis_lock::{AcquireError, LockSettings, Locker};

/// Opens only the connection for requests, because no lock is held.
async fn connected(url: &str) -> Locker {
    let locker = redis_locker(url, "{b}", LockSettings::builder().max_wait(ms(200)));
    eventually("a connection", secs(60), async || locker.holder(&key("k")).await.is_ok()).await;
    locker
}

async fn check_store_errors_while_paused(url: &str, server: &mut RedisServer) {
    let (locker, key) = (connected(url).await, key("k"));
    server.pause().await;
    for result in join_all((0..20).map(|_| locker.acquire_unsupervised(&key))).await {
        assert!(matches!(result, Err(AcquireError::Store(_))), "{result:?}");
    }
}

#[tokio::test]
async fn twenty_calls_for_a_free_key_get_store_errors_if_redis_hangs() {
    let mut redis = RedisServer::start().await;
    check_store_errors_while_paused(&redis.url(), &mut redis).await;
}

#[tokio::test]
async fn twenty_calls_for_a_free_key_get_store_errors_if_its_cluster_master_hangs() {
    let mut cluster = Cluster::without_replicas().await;
    check_store_errors_while_paused(&cluster.url(), &mut cluster.nodes[0]).await;
}

async fn check_blocked_runtime_is_no_outage(stop_new_connections: impl FnOnce(&Proxy)) {
    let redis = RedisServer::start().await;
    let proxy = Proxy::on_another_thread_to(redis.addr()).await;
    let locker = connected(&proxy.url()).await;
    stop_new_connections(&proxy);
    assert!(locker.acquire_unsupervised(&key("cancelled")).now_or_never().is_none());
    std::thread::sleep(secs(4));
    proxy.accept_again();
    proxy.repoint(redis.addr());
    let locker = locker.with_settings(tolerant().build().unwrap());
    for result in
        join_all((0..10).map(async |number| locker.acquire_unsupervised(&key(&format!("k{number}"))).await))
            .await
    {
        assert!(result.is_ok(), "{result:?}");
    }
}

#[tokio::test]
async fn blocked_runtime_after_a_cancelled_attempt_is_no_outage_if_new_connections_are_refused() {
    check_blocked_runtime_is_no_outage(Proxy::refuse).await;
}

#[tokio::test]
async fn blocked_runtime_after_a_cancelled_attempt_is_no_outage_if_new_connections_hang() {
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    check_blocked_runtime_is_no_outage(|proxy| proxy.repoint(mute.local_addr().unwrap())).await;
}

#[tokio::test]
async fn call_that_is_cancelled_on_a_second_runtime_is_no_outage_while_the_connected_runtime_is_blocked() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::on_another_thread_to(redis.addr()).await;
    let locker = connected(&proxy.url()).await;
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.repoint(mute.local_addr().unwrap());
    let elsewhere = locker.clone();
    let cancel = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            timeout(ms(100), elsewhere.acquire_unsupervised(&key("cancelled"))).await.unwrap_err();
            sleep(secs(5)).await;
        });
    };
    // Blocks the runtime that has the only connection.
    std::thread::spawn(cancel).join().unwrap();
    let locker = locker.with_settings(tolerant().build().unwrap());
    let service = proceeding(locker, Duration::ZERO);
    for number in 0..10 {
        assert_eq!(send(&service, post(&format!("/k{number}"))).await.text, "locked");
    }
}

#[tokio::test]
async fn hung_redis_is_detected_although_clients_leave_early_and_a_second_runtime_is_idle() {
    let mut redis = RedisServer::start().await;
    let locker = connected(&redis.url()).await;
    let at_startup = locker.clone();
    let idle = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(at_startup.check()).unwrap();
        runtime
    });
    let idle = idle.await.unwrap();
    redis.pause().await;
    let is_outage = async || {
        let result = timeout(ms(300), locker.acquire_unsupervised(&key("k"))).await;
        matches!(result, Ok(Err(AcquireError::Store(error))) if error.is_outage())
    };
    let detected = timeout(secs(20), async { while !is_outage().await {} }).await;
    idle.shutdown_background();
    detected.unwrap();
}
