//! `Locker::run_on_schedule` in real processes, on a real Redis.

use std::process::Command;
use std::time::UNIX_EPOCH;

use rustix::process::Signal;
use test_support::eventually::{eventually, eventually_some, secs};
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;

use super::command;

const BUILD: &str = "build it with: cargo build --examples";

fn worker(redis: &RedisServer, every: &str, work: &str) -> Command {
    let mut worker = command("worker");
    worker.env("REDIS_URL", redis.url()).args(["--every", every, "--work", work]);
    worker
}

fn start(redis: &RedisServer, every: &str, work: &str) -> Process {
    Process::start(&mut worker(redis, every, work), BUILD)
}

/// The periods in the lines of these processes that contain `event`, sorted.
fn periods(workers: &[Process], event: &str) -> Vec<u64> {
    let lines = workers.iter().flat_map(|worker| worker.stdout.all()).filter(|line| line.contains(event));
    let mut periods: Vec<_> =
        lines.map(|line| line.split([' ', ':']).nth(1).unwrap().parse().unwrap()).collect();
    periods.sort_unstable();
    periods
}

fn check_none_has_run_twice(workers: &[Process]) {
    let started = periods(workers, "started");
    assert!(started.is_sorted_by(|one, next| one < next), "{started:?}");
}

async fn until_finished(workers: &[Process], runs: usize) {
    eventually("more runs", secs(60), async || periods(workers, "finished").len() >= runs).await;
}

async fn terminate(worker: &mut Process) {
    worker.signal(Signal::TERM);
    assert!(worker.wait_exit(secs(30)).await.success());
}

#[tokio::test]
async fn worker_without_redis_says_why_it_does_not_run_the_job() {
    let mut worker = command("worker");
    let worker =
        Process::start(worker.env("REDIS_URL", "redis://127.0.0.1:1/").args(["--every", "1s"]), BUILD);
    worker.stderr.until("connecting to 127.0.0.1:1 failed").await;
    worker.stderr.until("job missed a tick").await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn job_due_every_5_s_runs_on_another_instance_within_10_s_of_a_kill() {
    let redis = RedisServer::start().await;
    let mut workers = [(); 2].map(|()| start(&redis, "5s", "1h"));
    let has_started = |worker: &Process| worker.stdout.find("started").is_some();
    let killed = eventually_some("a run", secs(60), async || workers.iter().position(has_started)).await;
    workers[killed].kill();
    eventually("a run of the other instance", secs(10), async || has_started(&workers[1 - killed])).await;
}

/// The backlog takes an hour, so a run that ignores the shutdown is stopped by the drain's timeout.
#[tokio::test]
async fn run_with_a_backlog_stops_between_two_batches_after_sigterm() {
    let redis = RedisServer::start().await;
    let mut worker = Process::start(worker(&redis, "1h", "100ms").args(["--batches", "36000"]), BUILD);
    worker.stdout.until("started").await;
    terminate(&mut worker).await;
    let lines = worker.stdout.to_end().await;
    assert!(lines.last().unwrap().contains("stopped after batch"), "{lines:?}");
}

/// The pause imitates a batch that hangs. It is longer than the run's limit of 13.3 s, and shorter
/// than the TTL.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn run_that_takes_far_longer_than_its_batches_need_fails_at_max_hold_and_frees_its_lock() {
    let redis = RedisServer::start().await;
    let mut worker = Process::start(worker(&redis, "1h", "100ms").args(["--batches", "10"]), BUILD);
    worker.stdout.until("started").await;
    worker.pause().await;
    sleep(secs(14)).await;
    worker.resume();
    assert!(worker.stderr.until("job failed").await.contains("max_hold"));
    redis.until_no_key("billing:job::bills", secs(60)).await;
}

/// A timer takes at least 1 ms, so these batches need over 12 s.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn run_of_many_batches_without_work_is_not_stopped_by_max_hold() {
    let redis = RedisServer::start().await;
    let worker = Process::start(worker(&redis, "1h", "0s").args(["--batches", "12000"]), BUILD);
    worker.stdout.until("finished").await;
}

/// The period is an hour, so each process starts after a tick at which all instances were down.
#[tokio::test]
async fn missed_tick_runs_once_although_instances_are_added_and_redis_loses_its_data() {
    let mut redis = RedisServer::start().await;
    let mut workers = vec![start(&redis, "1h", "100ms")];
    until_finished(&workers, 1).await;
    redis.until_no_key("billing:job::bills", secs(30)).await;
    let monitor = redis.monitor().await;
    workers.push(start(&redis, "1h", "100ms"));
    eventually("the new instance to read the record", secs(60), async || {
        monitor.commands("EVALSHA").iter().any(|command| command.words[3].ends_with("job::bills:record"))
    })
    .await;
    sleep(secs(2)).await;
    redis.restart().await;
    sleep(secs(3)).await;
    check_none_has_run_twice(&workers);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn rolling_restart_neither_interrupts_nor_repeats_a_job_run() {
    let redis = RedisServer::start().await;
    let mut workers = vec![start(&redis, "1s", "600ms"), start(&redis, "1s", "600ms")];
    for replaced in 0..4 {
        until_finished(&workers, periods(&workers, "finished").len() + 2).await;
        workers.push(start(&redis, "1s", "600ms"));
        terminate(&mut workers[replaced]).await;
        workers[replaced].stdout.to_end().await;
        let old = &workers[replaced..=replaced];
        assert_eq!(periods(old, "started"), periods(old, "finished"));
    }
    check_none_has_run_twice(&workers);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn runs_that_take_longer_than_their_period_do_not_overlap_and_end_after_sigterm() {
    let redis = RedisServer::start().await;
    let mut workers = [(); 3].map(|()| start(&redis, "2s", "5s"));
    eventually("a second run", secs(60), async || periods(&workers, "started").len() >= 2).await;
    // The line of another process can arrive a moment later.
    eventually("the end of the first run", secs(2), async || periods(&workers, "finished").len() == 1).await;
    assert_eq!(periods(&workers, "started").len(), 2);
    workers.iter_mut().for_each(|worker| worker.signal(Signal::TERM));
    for worker in &mut workers {
        assert!(worker.wait_exit(secs(30)).await.success());
    }
    until_finished(&workers, 2).await;
    assert_eq!(redis.get("billing:job::bills").await, None);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn instance_whose_clock_is_behind_or_is_set_back_repeats_no_run() {
    let redis = RedisServer::start().await;
    let clock = test_support::wall_clock::WallClock::new();
    clock.jump("-3s");
    let mut workers = vec![start(&redis, "1s", "10ms")];
    workers.push(Process::start(worker(&redis, "1s", "10ms").envs(clock.variables()), BUILD));
    let began = UNIX_EPOCH.elapsed().unwrap().as_secs();
    eventually("eight seconds", secs(60), async || periods(&workers, "finished").last() > Some(&(began + 7)))
        .await;
    check_none_has_run_twice(&workers);

    terminate(&mut workers[0]).await;
    clock.jump("-1h");
    workers[1].stderr.until("clock was set").await;
    let before = redis.calls().await;
    sleep(secs(2)).await;
    let scripts = |calls: &std::collections::BTreeMap<String, u64>| calls["evalsha"];
    assert!(scripts(&redis.calls().await) - scripts(&before) < 10, "the job spins");
    check_none_has_run_twice(&workers);
}

/// The ticks for which these processes have started a run, in seconds since 1970.
fn ticks(workers: &[Process], period: u64) -> Vec<u64> {
    periods(workers, "started").into_iter().map(|number| number * period).collect()
}

#[tokio::test]
async fn rolling_deployment_that_lengthens_the_job_period_repeats_no_run() {
    let redis = RedisServer::start().await;
    let mut old = vec![start(&redis, "1s", "10ms"), start(&redis, "1s", "10ms")];
    until_finished(&old, 2).await;
    let (deployed, mut new) = (UNIX_EPOCH.elapsed().unwrap().as_secs(), Vec::new());
    for replaced in &mut old {
        new.push(start(&redis, "1h", "10ms"));
        new.last().unwrap().stderr.until("job scheduled").await;
        sleep(secs(1)).await;
        terminate(replaced).await;
    }
    sleep(secs(1)).await;
    // Only an hour that begins during the test may run.
    assert!(ticks(&new, 3600).iter().all(|tick| *tick >= deployed), "{:?}", ticks(&new, 3600));
}

#[tokio::test]
async fn faulty_job_releases_the_lock_of_a_hung_run_after_ctrl_c() {
    let (redis, mut job) = (RedisServer::start_aged().await, command("faulty_job"));
    job.env("REDIS_URL", redis.url()).args(["--listen", "127.0.0.1:0", "--fault", "hangs"]);
    let mut job = Process::start(job.args(["--every", "366d", "--start-within", "366d"]), BUILD);
    redis.until_key("billing:job::bills").await;
    job.signal(Signal::INT);
    assert!(job.wait_exit(secs(30)).await.success());
    assert_eq!(redis.get("billing:job::bills").await, None);
}

/// The window is a year, so the pause after the second crash outlasts the test.
#[tokio::test]
async fn crashing_job_kills_only_two_of_four_instances_and_both_crashes_are_logged() {
    let redis = RedisServer::start().await;
    let crashing = || {
        let mut job = command("faulty_job");
        job.env("REDIS_URL", redis.url()).args([
            "--listen",
            "127.0.0.1:0",
            "--fault",
            "crashes",
            "--ttl",
            "3s",
        ]);
        Process::start(job.args(["--every", "366d", "--start-within", "366d"]), BUILD)
    };
    let mut instances = [(); 4].map(|()| crashing());
    eventually("both crashes in the log", secs(60), async || {
        let lines = instances.iter().flat_map(|instance| instance.stderr.all());
        lines.filter(|line| line.contains("job interrupted") && line.contains("bills")).count() == 2
    })
    .await;
    sleep(secs(4)).await;
    assert_eq!(instances.iter_mut().filter_map(Process::exit_status).count(), 2);
    assert!(redis.get("billing:job::bills:record").await.unwrap().contains(",crashed,"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn job_keeps_running_after_a_run_on_an_instance_whose_clock_is_a_year_ahead() {
    let redis = RedisServer::start().await;
    let clock = test_support::wall_clock::WallClock::new();
    clock.jump("+365d");
    let mut wrong = [Process::start(worker(&redis, "1s", "10ms").envs(clock.variables()), BUILD)];
    until_finished(&wrong, 1).await;
    wrong[0].pause().await;
    let mut right = [start(&redis, "1s", "10ms")];
    until_finished(&right, 2).await;
    right[0].stderr.until("record is ignored").await;
    terminate(&mut right[0]).await;

    clock.jump("+0s");
    wrong[0].resume();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    eventually("a run after the clock was corrected", secs(60), async || {
        ticks(&wrong, 1).iter().any(|tick| (now..now + 120).contains(tick))
    })
    .await;
}
