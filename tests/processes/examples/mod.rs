//! The examples, started as their documentation says.

mod basic;
mod colours;
mod costs;
mod early_signal;
mod hyper;
mod in_memory;
mod leader;
mod observability;
mod options;
mod secrets;
mod stampede;
mod worker;

use std::process::Command;

use test_support::eventually::secs;
use test_support::examples::example;
use test_support::process::Process;

fn command(name: &str) -> Command {
    let mut command = Command::new(example(name));
    command.env_remove("REDIS_URL").env("LISTEN", "127.0.0.1:0");
    command
}

/// Runs an example to its end, and returns what it printed.
async fn output(command: &mut Command) -> Vec<String> {
    let mut process = Process::start(command, "build it with: cargo build --examples");
    let status = process.wait_exit(secs(180)).await;
    assert!(status.success(), "{status}: {:?}", process.stderr.all());
    process.stdout.to_end().await
}

/// Runs an example that has to fail, and returns its error output.
async fn failure(command: &mut Command) -> String {
    let mut process = Process::start(command, "build it with: cargo build --examples");
    assert!(!process.wait_exit(secs(180)).await.success(), "{:?}", process.stdout.all());
    process.stderr.to_end().await.join("\n")
}
