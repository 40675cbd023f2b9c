//! `InspectService`: its fields, limits and methods.

use http::StatusCode;
use test_support::orders_process::Orders;

#[tokio::test]
async fn example_serves_the_debug_endpoint_only_if_its_option_is_set() {
    let orders = Orders::in_memory().not_inspected().start().await;
    assert_eq!(orders.http.get("/debug/locks").await.status, StatusCode::NOT_FOUND);
    let inspected = Orders::in_memory().start().await;
    assert_eq!(inspected.http.get("/debug/locks").await.status, StatusCode::OK);
}
