//! Runs a recipe in a second process, which the test can kill.

use std::env;
use std::process::Command;

use test_support::process::Process;
use test_support::redis_server::RedisServer;

const URL: &str = "OTHER_PROCESS_REDIS_URL";

/// Returns the URL of the test's Redis if this is the second process.
pub(super) fn url() -> Option<String> {
    env::var(URL).ok()
}

/// Starts the current test again, and waits until that process holds `key`.
pub(super) async fn holding(redis: &RedisServer, key: &str) -> Process {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]).env(URL, redis.url());
    let process = Process::start(&mut command, "it is this test program");
    redis.until_key(key).await;
    process
}
