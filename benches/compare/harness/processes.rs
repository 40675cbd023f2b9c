//! Several processes: this program again, with other arguments.

use std::process::Stdio;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::time::sleep;
use tower_redis_lock::{LockKey, LockSettings, Locker, RedisStore};

use super::load::Load;
use super::plan::Plan;
use super::report::{Report, ratio};
use crate::contenders::peers::{Ours, Peer};
use crate::contention::crowd;
use crate::contention::hot_key::WORK;
use crate::contention::modes;
use crate::cost::jobs;
use crate::cost::many;
use crate::cost::service;
use crate::cost::uploads;
use crate::faults::standby::{self, Work};
use crate::faults::witness;
use crate::servers::monitor::counting;
use crate::servers::network;
use crate::servers::server::{CERTIFICATE, Server};

const WORKER: &str = "worker";

/// Runs a worker if the arguments of this program request one. It prints `ready`, starts on request, and prints one
/// line with its result.
pub(crate) async fn run_worker(arguments: &[String]) -> bool {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [WORKER, kind, url, millis, more] = words[..] else { return false };
    let span = Duration::from_millis(millis.parse().expect("milliseconds"));
    let count = || more.parse().expect("a number");
    match kind {
        "service" => service::serve(url, more).await,
        "network" => {
            let port = network::listen(url, Duration::from_micros(count() as u64));
            answer_each(async || [f64::from(port)]).await;
        }
        "load" => {
            let load = Load::parse(more);
            wait_for_start().await;
            print_all(load.run(url, span));
        }
        "many" => many::hold(url, count()).await,
        "uploads" => uploads::serve().await,
        "hot" => hot(url, span, count()).await,
        "hold" => hold(url, span, count()).await,
        "limit" => {
            wait_for_start().await;
            print_all(modes::run_limit(url, span, count()).await);
        }
        "batches" => {
            wait_for_start().await;
            print_all(modes::run_batches(url, span, count()).await);
        }
        "caller" => crowd::call(url, span, Duration::from_millis(count() as u64)).await,
        "busy" | "quiet" => witness::run(url, more, span, kind == "busy").await,
        "leader" => standby::run(url, Work::Leader, UNIX_EPOCH + span).await,
        "job" => standby::run(url, Work::Job, UNIX_EPOCH + span).await,
        "jobs" => jobs::run(url, span, count()).await,
        other => panic!("no worker {other}"),
    }
    true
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

async fn hot(url: &str, span: Duration, tasks: usize) {
    let ours = Ours::at(url).await;
    wait_for_start().await;
    let end = Instant::now() + span;
    let workers: Vec<_> = (0..tasks)
        .map(|_| {
            let ours = ours.clone();
            tokio::spawn(async move {
                let key = ours.key("processes");
                let mut turns = 0_u32;
                while Instant::now() < end {
                    let held = ours.acquire(&key).await;
                    sleep(WORK).await;
                    turns += u32::from(Instant::now() < end);
                    ours.release(&key, held).await;
                }
                turns
            })
        })
        .collect();
    let mut turns = 0;
    for worker in workers {
        turns += worker.await.expect("a task ends");
    }
    println!("{turns}");
}

async fn hold(url: &str, ttl: Duration, locks: usize) {
    let settings = LockSettings::builder().ttl(ttl).build().expect("valid");
    let store = RedisStore::new(url).expect("a valid URL");
    let locker = Locker::builder(store, "paused:").settings(settings).build().expect("a locker");
    let mut holders = Vec::new();
    for index in 0..locks {
        let key = LockKey::new(format!("{}:{index}", std::process::id())).expect("valid");
        let guard = locker.acquire(&key).await.expect("acquired");
        holders.push(tokio::spawn(async move {
            let _reason = guard.held().lost().await;
            monotonic_now().as_nanos().to_string()
        }));
    }
    wait_for_start().await;
    let mut losses = Vec::new();
    for holder in holders {
        losses.push(holder.await.expect("the holder notices"));
    }
    println!("{}", losses.join(" "));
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
        let mut process = Command::new(command[0])
            .args(&command[1..])
            .arg(std::env::current_exe().expect("this program's path"))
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

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self.process.id().and_then(|pid| Pid::from_raw(pid.cast_signed())).expect("it runs");
        kill_process(pid, signal).expect("a signal is sent");
    }
}

/// How many turns each of `processes` processes had.
async fn turns(server: &Server, processes: usize, tasks: usize, span: Duration) -> Vec<f64> {
    let (url, span, tasks) = (server.url(), span.as_millis().to_string(), tasks.to_string());
    let mut children = Vec::new();
    for _ in 0..processes {
        children.push(Child::start(&["hot", &url, &span, &tasks]).await);
    }
    for child in &mut children {
        child.go().await;
    }
    let mut turns = Vec::new();
    for child in &mut children {
        turns.push(child.line().await.parse().expect("a number"));
    }
    turns
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let span = plan.span(Duration::from_secs(3));
    println!("\none key, {} s, about 1 ms of work", span.as_secs_f64());
    let (mut alone, mut together) = (Vec::new(), Vec::new());
    for (processes, tasks) in [(1, 64), (4, 16)].repeat(3) {
        let work = turns(server, processes, tasks, span);
        let (turns, commands) = counting(server, "ours:processes", work).await;
        let total: f64 = turns.iter().sum();
        let shares: Vec<_> = turns.iter().map(|turns| format!("{:.3}", turns / total)).collect();
        println!(
            "  {processes} x {tasks} tasks: {:.0} turns per second, shares {}, commands per turn {}",
            total / span.as_secs_f64(),
            shares.join(" "),
            commands.show(total)
        );
        if processes > 1 { &mut together } else { &mut alone }.push(total);
        if together.len() == 3 {
            let least = turns.iter().copied().fold(f64::INFINITY, f64::min) / (total / processes as f64);
            report.figure("4 processes, one key: fewest turns, ratio to the mean", least);
            let per_turn = commands.total() / total;
            report.figure("4 processes, one key: commands per turn", per_turn);
        }
    }
    report.ratio("4 processes, one key: turns, ratio to one process", ratio(&together, &alone));
}
