//! SIGTERM during the startup check. Process 1 of a container ignores a signal that it has no handler
//! for. Any other process is killed, so an exit code of 0 shows that the handler was installed.

use rustix::process::Signal;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, secs};
use test_support::process::Process;
use test_support::redis_server::RedisServer;

use super::command;

#[tokio::test]
async fn sigterm_during_the_check_ends_each_example_before_it_starts_work() {
    for name in ["basic", "hyper", "leader", "orders", "worker"] {
        let mut redis = RedisServer::start().await;
        let endpoint = Endpoint::to(redis.addr());
        redis.pause().await;
        let mut example = command(name);
        example.env("REDIS_URL", endpoint.url(false));
        let mut example = Process::start(&mut example, "build it with: cargo build --examples");
        eventually("the check to connect", secs(60), async || endpoint.counts().accepted > 0).await;
        example.signal(Signal::TERM);
        redis.resume();
        let status = example.wait_exit(secs(60)).await;
        assert!(status.success(), "{name}: {status}, {:?}", example.stderr.all());
        let lines = example.stdout.to_end().await;
        assert!(!lines.iter().any(|line| line.contains("started")), "{name}: {lines:?}");
    }
}
