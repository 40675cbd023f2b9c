//! The README's program.

use std::time::Instant;
use test_support::eventually::{eventually_some, ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::process::Process;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;

use super::command;

const README: &str = include_str!("../../../README.md");

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn basic_example_keeps_its_lock_after_a_disconnect_and_serves_the_readme_metrics() {
    let redis = RedisServer::start().await;
    let mut basic = command("basic");
    let server = Process::start(basic.env("REDIS_URL", redis.url()), "build it with: cargo build --examples");
    let listening = async || server.stderr.find("listening on ")?.split_once("http://")?.1.parse().ok();
    let address = eventually_some("the example to listen", secs(60), listening).await;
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
