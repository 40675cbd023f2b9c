//! Tests that run the program `locks` against real servers.
#![cfg(unix)] // The support library pauses and ends processes with signals.
#![allow(clippy::disallowed_methods, reason = "the rules of the library do not apply")]

mod advice;
mod commands;
mod digests;
mod empty;
mod failover;
mod frozen;
mod inspect;
mod jobs;
mod json;
mod kinds;
mod list;
mod options;
mod output;
mod pasted;
mod places;
mod replicas;
mod resharding;
mod runbook;
mod spellings;

use std::path::Path;
use std::process::Command;

use axum::Router;
use serde_json::Value;
use test_support::eventually::secs;
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use test_support::running::Running;

const PROGRAM: &str = env!("CARGO_BIN_EXE_locks");

/// The token of a holder, and that of a lock which is kept after its work.
const HELD: &str = "0123456789ab4def8123456789abcdef";
const FINISHED: &str = "0123456789ab8def8123456789abcdef";

/// The folder that a shell needs on its `PATH`.
fn folder() -> &'static Path {
    Path::new(PROGRAM).parent().unwrap()
}

/// The program, without the variables of the developer's shell.
fn command() -> Command {
    let mut command = Command::new(PROGRAM);
    command.env_clear();
    command
}

fn locks(redis: &RedisServer, arguments: &[&str]) -> Command {
    locks_at(&redis.url(), arguments)
}

fn locks_at(url: &str, arguments: &[&str]) -> Command {
    let mut locks = command();
    locks.env("REDIS_URL", url).env("LOCK_PREFIX", "shop").args(arguments);
    locks
}

fn start(command: &mut Command) -> Process {
    Process::start(command, "CONTRIBUTING.md lists the programs that the tests need")
}

/// What a command has printed, and its status.
#[derive(Debug)]
struct Ended {
    code: i32,
    stdout: Vec<String>,
    stderr: String,
}

impl Ended {
    fn json(&self) -> Value {
        serde_json::from_str(&self.stdout.concat()).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

async fn run(command: &mut Command) -> Ended {
    let mut process = start(command);
    let code = process.wait_exit(secs(180)).await.code().expect("no signal");
    Ended { code, stdout: process.stdout.to_end().await, stderr: process.stderr.to_end().await.join("\n") }
}

/// Runs a command that has to succeed, and returns what it printed.
async fn output(command: &mut Command) -> Vec<String> {
    let ended = run(command).await;
    assert_eq!(ended.code, 0, "{ended:?}");
    ended.stdout
}

/// Runs a command that has to fail, and returns its error output.
async fn failure(command: &mut Command) -> String {
    let ended = run(command).await;
    assert_ne!(ended.code, 0, "{ended:?}");
    ended.stderr
}

/// Serves `app` on a free port, until the second value is dropped.
async fn serve(app: Router) -> (u16, Running<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (port, Running::start(async move { axum::serve(listener, app).await.unwrap() }))
}
