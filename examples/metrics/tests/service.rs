//! The running service.

use std::process::Command;

use rustix::process::Signal;
use test_support::eventually::secs;
use test_support::process::Process;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;

fn service() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrics-recipes"));
    command.arg("first-metrics").env_remove("REDIS_URL").env("LISTEN", "127.0.0.1:0");
    command
}

#[tokio::test]
async fn service_without_a_redis_url_says_on_stderr_that_it_locks_in_memory() {
    Process::start(&mut service(), "Cargo builds it").stderr.until("in-memory lock").await;
}

#[tokio::test]
async fn sigterm_lets_the_running_request_finish_and_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let mut process = Process::start(service().env("REDIS_URL", redis.url()), "Cargo builds it");
    let line = process.stdout.until("listening on ").await;
    let address = line.split_once("http://").unwrap().1.parse().unwrap();
    let request = RawRequest::send(address, "POST", "/orders/42/ship?work_ms=3000").await;
    redis.until_key("orders:order:42").await;
    process.signal(Signal::TERM);
    assert!(request.until_closed().await.ends_with("shipped\n"));
    assert!(process.wait_exit(secs(30)).await.success());
    assert_eq!(redis.get("orders:order:42").await, None);
}
