use std::collections::BTreeMap;

use rustix::process::Signal;

use super::command;
use crate::support::environment::load_factor;
use crate::support::eventually::{eventually, ms, secs};
use crate::support::process::Process;
use crate::support::redis_server::RedisServer;

const INSTANCES: usize = 3;

fn start(redis: &RedisServer) -> Process {
    let mut worker = command("worker");
    worker.env("REDIS_URL", redis.url()).args(["--every", "2s", "--work", "200ms"]);
    Process::start(&mut worker, "build it with: cargo build --examples")
}

#[tokio::test]
async fn daily_job_runs() {
    let mut worker =
        Process::start(command("worker").args(["--every", "1d"]), "build it with: cargo build --examples");
    worker.stdout.until("finished").await;
    worker.kill();
}

#[tokio::test]
async fn worker_without_redis_says_why_it_does_not_run_the_job() {
    let mut worker = command("worker");
    worker.env("REDIS_URL", "redis://127.0.0.1:1/");
    let worker = Process::start(&mut worker, "build it with: cargo build --examples");
    worker.stdout.until("not now").await;
    worker.stderr.until("connecting to 127.0.0.1:1 failed").await;
}

/// The periods in the lines that end with `event`.
fn periods(lines: &[String], event: &str) -> Vec<u64> {
    let lines = lines.iter().filter(|line| line.contains(event));
    lines.map(|line| line.split([' ', ':']).nth(1).unwrap().parse().unwrap()).collect()
}

#[tokio::test]
async fn periods_that_pass_during_the_work_are_reported_as_skipped() {
    let mut worker = command("worker");
    worker.args(["--every", "1s", "--work", "2500ms"]);
    let worker = Process::start(&mut worker, "build it with: cargo build --examples");
    eventually("two runs", secs(20), async || periods(&worker.stdout.all(), "started").len() >= 2).await;
    let lines = worker.stdout.all();
    let mut reported = [periods(&lines, "started"), periods(&lines, "skipped")].concat();
    reported.sort_unstable();
    let (first, last) = (reported[0], reported[reported.len() - 1]);
    assert_eq!(reported, (first..=last).collect::<Vec<_>>(), "{lines:?}");
}

#[tokio::test]
async fn finished_period_is_not_reported_as_skipped_if_redis_fails_before_its_end() {
    let mut redis = RedisServer::start().await;
    let mut worker = command("worker");
    worker.env("REDIS_URL", redis.url()).args(["--every", "2s", "--work", "10ms"]);
    let worker = Process::start(&mut worker, "build it with: cargo build --examples");
    worker.stdout.until("finished").await;
    redis.kill();
    worker.stdout.until("skipped").await;
    let lines = worker.stdout.all();
    assert!(periods(&lines, "skipped")[0] > periods(&lines, "finished")[0], "{lines:?}");
}

/// `LOAD_FACTOR=20` runs it for 200 periods.
#[tokio::test]
async fn job_completes_once_in_each_period_although_instances_are_killed() {
    let redis = RedisServer::start().await;
    let mut workers: Vec<_> = (0..INSTANCES).map(|_| start(&redis)).collect();
    let (mut lines, mut killed) = (Vec::new(), Vec::new());
    let end = std::time::Instant::now() + secs(20) * load_factor();
    while std::time::Instant::now() < end {
        tokio::time::sleep(ms(5)).await;
        for worker in &mut workers {
            let output = worker.stdout.all();
            let started = periods(&output, "started");
            // Kills the worker in one run of five.
            if let Some(period) = started.last()
                && period % 5 == 0
                && !killed.contains(period)
                && periods(&output, "finished").last() != Some(period)
            {
                killed.push(*period);
                worker.kill();
                lines.extend(worker.stdout.all());
                *worker = start(&redis);
            }
        }
    }
    // The last job may still be running.
    tokio::time::sleep(secs(1)).await;
    for worker in &mut workers {
        worker.kill();
        lines.extend(worker.stdout.all());
    }
    let mut runs = BTreeMap::<u64, usize>::new();
    for period in periods(&lines, "finished") {
        *runs.entry(period).or_default() += 1;
    }
    let (first, last) = (*runs.keys().next().unwrap(), *runs.keys().next_back().unwrap());
    eprintln!("worker: {} periods, {} runs killed, runs of each: {runs:?}", runs.len(), killed.len());
    assert!(!killed.is_empty() && runs.len() >= 9);
    for period in first..=last {
        assert_eq!(runs.get(&period), Some(&1), "complete runs of period {period}");
    }
}

#[tokio::test]
async fn runs_that_take_longer_than_their_period_do_not_overlap_and_end_after_sigterm() {
    let redis = RedisServer::start().await;
    let mut workers = [(); INSTANCES].map(|()| {
        let mut worker = command("worker");
        worker.env("REDIS_URL", redis.url()).args(["--every", "2s", "--work", "5s"]);
        Process::start(&mut worker, "build it with: cargo build --examples")
    });
    let count = |workers: &[Process], event| -> usize {
        workers.iter().map(|worker| periods(&worker.stdout.all(), event).len()).sum()
    };
    eventually("a second run", secs(30), async || count(&workers, "started") >= 2).await;
    // The line of another process can arrive a moment later.
    eventually("the end of the first run", ms(500), async || count(&workers, "finished") == 1).await;
    assert_eq!(count(&workers, "started"), 2);
    assert!(count(&workers, "skipped") > 0);

    workers.iter_mut().for_each(|worker| worker.signal(Signal::TERM));
    for worker in &mut workers {
        assert!(worker.wait_exit(secs(25)).await.success());
    }
    eventually("the end of the second run", secs(5), async || count(&workers, "finished") == 2).await;
    assert_eq!(redis.get("billing:bills:running").await, None);
}
