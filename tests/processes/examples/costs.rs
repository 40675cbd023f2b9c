//! "What it costs" in the README.

use test_support::orders_process::Orders;

#[tokio::test]
async fn readme_states_the_actual_number_of_metric_series_per_lock_name() {
    let orders = Orders::in_memory().start().await;
    orders.ship("42", 0).await.shipped();
    let metrics = orders.http.get("/metrics").await;
    let series = metrics.text().lines().filter(|line| line.contains(r#"lock="orders""#)).count();
    assert!(include_str!("../../../README.md").contains(&format!(" {series} series")), "{series}");
}
