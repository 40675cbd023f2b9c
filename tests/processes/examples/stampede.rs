use test_support::redis_server::{RedisServer, free_port};

use super::{command, failure, output};

/// The number in the line that starts with `label`.
fn number(lines: &[String], label: &str) -> u32 {
    let line = lines.iter().find(|line| line.trim_start().starts_with(label)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn handlers_overlap_only_without_the_lock() {
    let redis = RedisServer::start().await;
    for locked in [&mut command("stampede"), command("stampede").args(["--redis-url", &redis.url()])] {
        let lines = output(locked).await;
        assert_eq!(number(&lines, "overlapping handlers"), 0, "{lines:#?}");
        assert!(number(&lines, "handled") > 100, "{lines:#?}");
    }
    let lines = output(command("stampede").arg("--without-lock")).await;
    assert!(number(&lines, "overlapping handlers") > 100, "{lines:#?}");
    assert_eq!(number(&lines, "answered with 409"), 0);
}

#[tokio::test]
async fn requests_that_get_503_are_counted_and_the_others_do_not_overlap() {
    let redis = RedisServer::start().await;
    // Redis refuses the commands for a key of another type, so 500 requests fail.
    let () = redis.command(&["RPUSH", "stampede:order:0", "data"]).await;
    let lines = output(command("stampede").args(["--redis-url", &redis.url()])).await;
    assert!(number(&lines, "answered with 503") > 0, "{lines:#?}");
    assert_eq!(number(&lines, "overlapping handlers"), 0, "{lines:#?}");
}

#[tokio::test]
async fn stampede_without_redis_ends_with_advice_instead_of_a_panic() {
    let url = format!("redis://127.0.0.1:{}", free_port());
    let error = failure(command("stampede").args(["--redis-url", &url])).await;
    assert!(error.contains("no request was handled") && !error.contains("panicked"), "{error}");
}
