//! The last scrape in the documentation of `ShutdownReport::stopped`.

use std::time::{Duration, Instant};

use axum::{Router, routing::post};
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::process::output_of_this_test;
use test_support::running::Running;
use tokio::net::TcpListener;
use tower_redis_lock::telemetry::prometheus::install;
use tower_redis_lock::{LockLayer, Locker, MemoryStore, ShutdownReport};

use super::{Server, Work};

test_support::recipe!("src/lock/locker/drain.rs", "fn wait_for_a_scrape");

/// Runs in a process of its own, because it installs the global recorder.
#[tokio::test]
async fn lock_loss_caused_by_a_drain_can_still_be_scraped_after_the_server_stops() {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let metrics = Server::start(Router::new().route_service("/metrics", install().unwrap())).await;
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let locks = LockLayer::new(locker.with_name("orders"), key("order"));
    let app = Router::new().route("/", post(async || Work::run().await.unwrap()).route_layer(locks));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = HttpClient::new(listener.local_addr().unwrap(), Version::H1);
    let _request = Running::start(async move { client.send(http::Method::POST, "/").await });

    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    let report = locker.serve_until(Work::until_started(1), ms(500), server).await.unwrap();
    let ended = Instant::now();
    wait_for_a_scrape(report, secs(1)).await;
    assert!(ended.elapsed() > secs(1));
    // The series that `TowerLockHeldLeak` reads.
    let stopped = r#"tower_lock_lost_total{lock="orders",reason="max_hold"} 1"#;
    let scrape = metrics.http.get("/metrics").await;
    assert!(scrape.text().lines().any(|line| line == stopped), "{}", scrape.text());
}
