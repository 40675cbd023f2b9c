//! What the `redis-cli` commands of `dashboards/RUNBOOK.md` print. The tests in `cli` run all its commands.

use std::process::Command;
use std::time::Instant;

use test_support::eventually::{eventually, secs};
use test_support::orders_process::Orders;
use test_support::process::output_of;
use test_support::redis_server::{RedisServer, free_port};

/// The blocks of a Markdown text in a language.
pub(super) fn blocks<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    let start = format!("```{language}\n");
    text.split(&start).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// A shell that runs `script`, and stops at the first error.
pub(super) fn bash(script: &str) -> Command {
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", script]);
    shell
}

#[tokio::test]
async fn redis_cli_command_finds_the_lock_of_an_id_with_braces_under_the_key_that_the_runbook_gives() {
    let redis = RedisServer::start().await;
    let orders = Orders::at(&redis.url()).instance("orders-1").start().await;
    let _shipping = orders.start_to_ship("%7B3f25%7D", 60_000);
    eventually("the lock", secs(20), async || orders.inspection().await["held"][0]["state"] == "held").await;

    let page = include_str!("../../../dashboards/RUNBOOK.md");
    let (_, after) = page.split_once("the id `{3f25}` has the key `").unwrap();
    let (key, _) = after.split_once('`').unwrap();
    let command = blocks(page, "sh").into_iter().find(|block| block.contains(" GET \"")).unwrap();
    let mut shell = bash(&command.replace("order:42", key));
    shell.env("MASTER_URL", redis.url()).env("LOCK_PREFIX", "orders:");
    let output = tokio::task::spawn_blocking(move || output_of(&mut shell)).await.unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("orders-1"), "{output:?}");
}

/// `redis-cli` writes an error reply to its standard output, where a filter can hide it.
#[tokio::test]
async fn each_redis_cli_command_of_the_runbook_prints_a_refusal() {
    let redis = RedisServer::start().await;
    redis.command::<()>(&["ACL", "SETUSER", "limited", "on", ">secret", "~*", "+@all", "-@dangerous"]).await;
    redis.command::<()>(&["ACL", "SETUSER", "limited", "-get", "-scan", "-time"]).await;
    redis.config_set("requirepass", "unknown").await;
    let limited = redis.url().replace("redis://", "redis://limited:secret@");
    let closed = format!("redis://127.0.0.1:{}", free_port());

    let script = blocks(include_str!("../../../dashboards/RUNBOOK.md"), "sh").concat();
    let commands: Vec<_> = script.lines().filter(|line| line.contains("redis-cli")).collect();
    assert!(commands.len() > 5, "{commands:?}");
    for (url, refusal) in [(limited, "NOPERM "), (redis.url(), "NOAUTH "), (closed, "Connection refused")] {
        for command in &commands {
            let mut shell = bash(command);
            shell.env("MASTER_URL", &url).env("LOCK_PREFIX", "orders:");
            let output = tokio::task::spawn_blocking(move || output_of(&mut shell)).await.unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(text.contains(refusal) && !text.contains("bash:"), "{command}\n{text}");
            assert!(!text.contains("clock_ahead_seconds"), "{command}\n{text}");
        }
    }
}

/// libfaketime does not work with the allocator of `redis-server`, so the reader's `date` is wrong instead.
#[tokio::test]
async fn stall_of_redis_does_not_count_as_a_clock_that_is_ahead() {
    let mut redis = RedisServer::start().await;
    let script = blocks(include_str!("../../../dashboards/RUNBOOK.md"), "sh").concat();
    let command = script.lines().find(|line| line.contains("clock_ahead_seconds")).unwrap();
    for (stall, ahead) in [(0, 0), (3, 0), (3, 60)] {
        let date = format!("date() {{ echo $(($(command date +%s) - {ahead})); }}");
        let mut shell = bash(&format!("{date}\n{command}"));
        shell.env("MASTER_URL", redis.url());
        redis.pause().await;
        let output = tokio::task::spawn_blocking(move || output_of(&mut shell));
        tokio::time::sleep(secs(stall)).await;
        let resumed = Instant::now();
        redis.resume();
        let text = String::from_utf8(output.await.unwrap().stdout).unwrap();
        let shown: i64 = text.trim_end().strip_prefix("clock_ahead_seconds:").expect(&text).parse().unwrap();
        // On a busy machine, `date` can run long after the reply, which only lowers the result.
        let delay = i64::try_from(resumed.elapsed().as_secs()).unwrap() + 1;
        assert!((ahead - delay..=ahead).contains(&shown), "stall of {stall} s, {ahead} s ahead: {text}");
    }
}
