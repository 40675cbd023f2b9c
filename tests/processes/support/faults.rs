//! Tests of the test support: with a fault that has no effect, other tests would pass for the wrong reason.

use http::Method;
use test_support::eventually::{eventually, ms};
use test_support::http::logged_holdings;
use test_support::orders_process::{Orders, ship_path};
use test_support::process::output_of_this_test;
use test_support::running::Running;

#[tokio::test]
async fn test_that_times_out_prints_the_logs_of_its_processes() {
    if let Some(output) = output_of_this_test() {
        assert!(output.contains("for: nothing") && output.contains("stderr: using in-memory"), "{output}");
        return;
    }
    let orders = Orders::in_memory().start().await;
    orders.log().until("using in-memory").await;
    eventually("nothing", ms(10), async || false).await;
}

#[tokio::test]
async fn log_of_a_killed_process_shows_which_lock_its_handler_held() {
    let mut orders = Orders::in_memory().start().await;
    let http = orders.http.clone();
    let path = ship_path("42", 60_000) + "&log=true";
    let _request = Running::start(async move { http.send(Method::POST, &path).await });
    orders.log().until(" shipping ").await;
    orders.kill();
    let log = orders.log().to_end().await;
    assert!(logged_holdings(&log).next().is_some_and(|holding| holding.key == "\"42\""), "{log:#?}");
}
