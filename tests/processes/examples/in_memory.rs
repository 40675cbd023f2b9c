//! Without Redis, each instance of an example has its own locks, so the example has to say so.

use test_support::process::Process;

use super::command;

#[tokio::test]
async fn example_without_a_redis_url_says_on_stderr_that_it_locks_in_memory() {
    let examples: [(&str, &[&str]); 5] = [
        ("faulty_job", &["--listen", "127.0.0.1:0"]),
        ("hyper", &[]),
        ("leader", &[]),
        ("orders", &[]),
        ("worker", &[]),
    ];
    for (name, arguments) in examples {
        let example = Process::start(command(name).args(arguments), "build it with: cargo build --examples");
        example.stderr.until("in-memory lock").await;
    }
}
