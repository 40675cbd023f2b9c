//! "What it gains and costs" in the README.

use test_support::http::{HttpClient, Version};
use test_support::orders_process::Orders;
use test_support::redis_server::RedisServer;

/// Asserts that the README has this number, followed by the word "series".
#[track_caller]
fn check_is_stated(series: usize) {
    let words: Vec<_> = include_str!("../../../README.md").split_whitespace().collect();
    assert!(words.join(" ").contains(&format!(" {series} series")), "{series}");
}

#[tokio::test]
async fn readme_states_the_actual_number_of_metric_series_per_lock_name() {
    let orders = Orders::in_memory().start().await;
    orders.ship("42", 0).await.shipped();
    let metrics = orders.http.get("/metrics").await;
    check_is_stated(metrics.text().lines().filter(|line| line.contains(r#"lock="orders""#)).count());
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn readme_states_the_actual_number_of_metric_series_of_its_program() {
    let redis = RedisServer::start().await;
    let (_server, address) = super::basic::start(&redis).await;
    let metrics = HttpClient::new(address, Version::H1).get("/metrics").await;
    check_is_stated(metrics.text().lines().filter(|line| line.starts_with("tower_lock_")).count());
}
