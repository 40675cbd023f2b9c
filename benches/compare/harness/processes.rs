//! Several processes: this program again, with other arguments.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout, Command};

use crate::servers::server::CERTIFICATE;

/// The first argument of a worker process.
pub(crate) const WORKER: &str = "worker";

pub(crate) fn this_program() -> PathBuf {
    std::env::current_exe().expect("this program's path")
}

pub(crate) fn signal(process: u32, signal: Signal) {
    let pid = Pid::from_raw(process.cast_signed()).expect("the id of a child");
    kill_process(pid, signal).expect("a signal is sent");
}

pub(crate) fn print_all<const N: usize>(numbers: [f64; N]) {
    println!("{}", numbers.map(|number| number.to_string()).join(" "));
}

/// Answers each line of the standard input with some numbers.
pub(crate) async fn answer_each<const N: usize>(numbers: impl AsyncFn() -> [f64; N]) {
    println!("ready");
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while lines.next_line().await.expect("the pipe works").is_some() {
        print_all(numbers().await);
    }
}

pub(crate) async fn wait_for_start() {
    println!("ready");
    wait_for_line().await;
}

pub(crate) async fn wait_for_line() {
    let mut line = String::new();
    BufReader::new(tokio::io::stdin()).read_line(&mut line).await.expect("the pipe works");
}

/// The monotonic clock, which is the same for all processes of the machine.
pub(crate) fn monotonic_now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// A worker that is ready. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Child {
    process: tokio::process::Child,
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Child {
    pub(crate) async fn start(arguments: &[&str]) -> Self {
        Self::start_under(&["env"], arguments).await
    }

    /// As an argument of another command.
    pub(crate) async fn start_under(command: &[&str], arguments: &[&str]) -> Self {
        Self::start_program(command, &this_program(), arguments).await
    }

    /// As a worker of `program`, which can be another build of this one.
    pub(crate) async fn start_program(command: &[&str], program: &Path, arguments: &[&str]) -> Self {
        let mut process = Command::new(command[0])
            .args(&command[1..])
            .arg(program)
            .env_remove("SSL_CERT_DIR")
            .env("SSL_CERT_FILE", CERTIFICATE)
            .arg(WORKER)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("{} has to be installed: {error}", command[0]));
        let stdin = process.stdin.take().expect("stdin is piped");
        let stdout = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        let mut child = Self { process, stdin, stdout };
        assert_eq!(child.line().await, "ready");
        child
    }

    pub(crate) fn signal(&self, which: Signal) {
        signal(self.process.id().expect("a running worker"), which);
    }

    pub(crate) async fn end(mut self) {
        drop(self.stdin);
        self.process.wait().await.expect("the worker ends");
    }

    pub(crate) async fn go(&mut self) {
        self.stdin.write_all(b"go\n").await.expect("the pipe works");
    }

    /// Starts or continues the worker, and returns the numbers of its result.
    pub(crate) async fn ask<const N: usize>(&mut self) -> [f64; N] {
        self.go().await;
        self.numbers().await
    }

    /// The numbers of its next line.
    pub(crate) async fn numbers<const N: usize>(&mut self) -> [f64; N] {
        let line = self.line().await;
        let numbers: Vec<f64> = line.split(' ').map(|number| number.parse().expect("a number")).collect();
        numbers.try_into().expect("as many numbers as expected")
    }

    pub(crate) async fn line(&mut self) -> String {
        self.stdout.next_line().await.expect("read").expect("the worker answers")
    }
}
