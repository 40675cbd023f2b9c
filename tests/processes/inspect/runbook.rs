//! Every command of `dashboards/RUNBOOK.md` works, with the permissions that `reference/operations.md` recommends.

use std::process::Command;
use std::time::Instant;

use test_support::eventually::{eventually, secs};
use test_support::examples::example;
use test_support::orders_process::{Orders, key_of};
use test_support::process::output_of;
use test_support::redis_server::{RedisServer, free_port};
use test_support::settled::check_no_orphans;

/// The blocks of a Markdown text in a language.
pub(super) fn blocks<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    let start = format!("```{language}\n");
    text.split(&start).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// A shell that runs `script`, stops at the first error, and finds the `locks` tool.
pub(super) fn shell_with_locks(script: &str) -> Command {
    let programs = example("locks").parent().unwrap().to_owned();
    let path = std::env::join_paths(
        std::iter::once(programs).chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", script]).env("PATH", path.unwrap());
    shell
}

#[tokio::test]
async fn runbook_commands_succeed_and_identify_the_lock_holder() {
    let redis = RedisServer::start().await;
    let guide = include_str!("../../../reference/operations.md");
    let user = blocks(guide, "text").into_iter().find(|block| block.starts_with("ACL SETUSER")).unwrap();
    let user = user.replace("PASSWORD", "secret").replace("shop:prod:", "orders:");
    let () = redis.command(&user.split_whitespace().collect::<Vec<_>>()).await;
    let as_service = redis.url().replace("redis://", "redis://locks:secret@");
    let orders = Orders::at(&as_service).instance("orders-1").stop_on_disconnect().start().await;

    let runbook = blocks(include_str!("../../../dashboards/RUNBOOK.md"), "sh");
    assert!(runbook.len() > 10, "{runbook:?}");
    for block in runbook {
        let shipping = orders.start_to_ship("42", 60_000);
        eventually("the lock", secs(20), async || orders.inspection().await["held"][0]["state"] == "held")
            .await;
        let mut shell = shell_with_locks(block);
        shell.env("REDIS_URL", &as_service).env("ADMIN_URL", redis.url());
        shell.env("LOCK_PREFIX", "orders:").env("INSTANCE", orders.addr.to_string());
        let output = tokio::task::spawn_blocking(move || output_of(&mut shell)).await.unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && !text.contains("NOPERM") && !text.contains("ERR "),
            "{block}\n{text}{errors}"
        );
        if block.contains("locks show order:42\n") || block.contains("--inspect") {
            assert!(text.contains("… orders-1"), "{block}\n{text}");
        }
        if block.contains("--yes") {
            assert!(text.contains("order:42 is released"), "{text}");
        }
        drop(shipping);
        redis.until_no_key(&key_of("42"), secs(40)).await;
    }
    check_no_orphans(&redis, secs(30)).await;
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
    let mut shell = shell_with_locks(&command.replace("order:42", key));
    shell.env("ADMIN_URL", redis.url()).env("LOCK_PREFIX", "orders:");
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
            let mut shell = shell_with_locks(command);
            shell.env("ADMIN_URL", &url).env("LOCK_PREFIX", "orders:");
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
        let mut shell = shell_with_locks(&format!("{date}\n{command}"));
        shell.env("ADMIN_URL", redis.url());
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
