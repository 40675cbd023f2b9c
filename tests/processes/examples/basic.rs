//! The README's program.

use std::net::SocketAddr;
use std::time::Instant;

use rustix::process::Signal;
use test_support::eventually::{eventually_some, ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::process::Process;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;

use super::command;

const README: &str = include_str!("../../../README.md");

/// Starts the example, as the README says. Its commands time out after 0.5 s, so the tests that
/// call this need an idle machine.
pub(super) async fn start(redis: &RedisServer) -> (Process, SocketAddr) {
    let mut basic = command("basic");
    basic.env("REDIS_URL", redis.url()).env_remove("RUST_LOG");
    let server = Process::start(&mut basic, "build it with: cargo build --examples");
    let listening = async || server.stderr.find("listening on ")?.split_once("http://")?.1.parse().ok();
    let address = eventually_some("the example to listen", secs(60), listening).await;
    (server, address)
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn basic_example_finishes_its_handler_and_releases_the_lock_after_sigterm_or_ctrl_c() {
    let redis = RedisServer::start_aged().await;
    for signal in [Signal::TERM, Signal::INT] {
        let (mut server, address) = start(&redis).await;
        let client = HttpClient::new(address, Version::H1);
        let stop = async {
            redis.until_key("shop:prod:order:42").await;
            server.signal(signal);
            server.wait_exit(secs(25)).await
        };
        let (answer, status) = tokio::join!(client.send(http::Method::POST, "/orders/42/ship"), stop);
        assert!(status.success(), "{signal:?}: {status}");
        assert_eq!(answer.unwrap().text(), "order 42 shipped");
        assert_eq!(redis.get("shop:prod:order:42").await, None);
    }
}

/// Here, `tracing-subscriber` has the feature `env-filter`. The step `package` checks the same without it.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn basic_example_logs_a_refusal_without_rust_log() {
    let redis = RedisServer::start().await;
    let (server, address) = start(&redis).await;
    redis.rival_takes("shop:prod:order:42").await;
    assert_eq!(HttpClient::new(address, Version::H1).post("/orders/42/ship").await.status, 409);
    eventually_some("the refusal in the log", secs(10), async || server.stdout.find("lock not acquired"))
        .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn basic_example_keeps_its_lock_after_a_disconnect_and_serves_the_readme_metrics() {
    let redis = RedisServer::start_aged().await;
    let (_server, address) = start(&redis).await;
    let client = HttpClient::new(address, Version::H1);

    // On a busy machine, the 3 s of work can end before the retry gives up, so this is repeated.
    check_in_one_of_four_rounds(async || {
        redis.until_no_key("shop:prod:order:42", secs(20)).await;
        let start = Instant::now();
        let first = RawRequest::send(address, "POST", "/orders/42/ship").await;
        // The retry would otherwise overtake it, on a connection that is open already.
        redis.until_key("shop:prod:order:42").await;
        let status_during_work = client.post("/orders/042/ship").await.status;
        first.hang_up();
        // The retry waits for 1 s.
        let may_outlast_work = start.elapsed() > ms(1500);
        let statuses = [status_during_work, client.post("/orders/42/ship").await.status];
        if statuses[0] == 409 && statuses[1] == 200 && may_outlast_work {
            return Err("the retry was sent too late".to_owned());
        }
        assert_eq!(statuses, [409, 409], "before and after the disconnect");
        Ok(())
    })
    .await;
    redis.until_no_key("shop:prod:order:42", secs(20)).await;

    let metrics = client.get("/metrics").await;
    let names: Vec<_> = README.split(['`', '{']).filter(|code| code.starts_with("tower_lock_")).collect();
    assert_eq!(names.len(), 4);
    for name in names {
        assert!(metrics.text().contains(&format!("# TYPE {name} ")), "{name}");
    }
}
