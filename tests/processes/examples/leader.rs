use std::collections::HashMap;

use futures_util::future::join_all;
use rustix::process::Signal;
use test_support::eventually::{eventually_some, ms, secs};
use test_support::history::{History, Holding, now_us};
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;

use super::command;

fn start(url: &str, ttl: &str) -> Process {
    let mut leader = command("leader");
    leader.args(["--redis-url", url, "--ttl", ttl, "--verbose"]);
    Process::start(&mut leader, "build it with: cargo build --examples")
}

/// One for each line: from the start of its term to its own time.
fn holdings(process: &Process, key: &str) -> Vec<Holding> {
    let mut starts = HashMap::new();
    let holding = |line: &String| {
        let words: Vec<_> = line.split([' ', '=']).collect();
        let (fencing_token, end_us) = (words[2].parse().unwrap(), words[4].parse().unwrap());
        let start_us = *starts.entry(fencing_token).or_insert(end_us);
        Holding { key: key.to_owned(), instance: process.pid().to_string(), start_us, end_us, fencing_token }
    };
    process.stdout.all().iter().map(holding).collect()
}

/// The index of the next process that works.
async fn leader_among(processes: &[Process]) -> usize {
    let now = now_us();
    let works = |process| holdings(process, "").last().is_some_and(|step| step.end_us > now);
    eventually_some("a leader", secs(30), async || processes.iter().position(works)).await
}

#[tokio::test]
async fn standby_becomes_leader_without_waiting_for_the_ttl_after_the_leader_gets_sigterm() {
    let redis = RedisServer::start().await;
    let mut processes: Vec<_> = (0..3).map(|_| start(&redis.url(), "10m")).collect();
    while !processes.is_empty() {
        let mut leader = processes.remove(leader_among(&processes).await);
        assert!(processes.iter().all(|other| other.stdout.all().is_empty()));
        leader.signal(Signal::TERM);
        assert!(leader.wait_exit(secs(30)).await.success());
        let lines = leader.stdout.to_end().await;
        assert!(
            lines[0].starts_with("leading") && lines[lines.len() - 1].starts_with("stopped"),
            "{lines:?}"
        );
    }
}

#[tokio::test]
async fn leader_stops_without_redis_and_leads_again_after_its_restart() {
    let mut redis = RedisServer::start().await;
    let processes = [start(&redis.url(), "3s")];
    leader_among(&processes).await;
    redis.kill();
    processes[0].stdout.until("stopped").await;
    redis.restart().await;
    leader_among(&processes).await;
}

/// Five groups of three processes share the faults, so that the test is short.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn leaders_never_overlap_in_100_random_kills_and_pauses() {
    let redis = RedisServer::start().await;
    let group = async |database: u64| {
        let url = format!("redis://{}/{database}", redis.addr());
        let (mut random, mut seen) = (fastrand::Rng::with_seed(database), Vec::new());
        let mut processes: Vec<_> = (0..3).map(|_| start(&url, "400ms")).collect();
        for _ in 0..20 {
            let leader = leader_among(&processes).await;
            let victim = &mut processes[if random.u8(..4) == 0 { random.usize(..3) } else { leader }];
            sleep(ms(random.u64(..100))).await;
            if random.bool() {
                victim.kill();
                victim.stdout.to_end().await;
                seen.extend(holdings(victim, &url));
                *victim = start(&url, "400ms");
            } else {
                victim.pause().await;
                sleep(ms(random.u64(100..700))).await;
                victim.resume();
            }
        }
        leader_among(&processes).await;
        seen.extend(processes.iter().flat_map(|process| holdings(process, &url)));
        seen
    };
    let mut history = History::default();
    history.add(join_all((0..5).map(group)).await.concat());
    assert!(history.len() >= 30, "only {} terms", history.len());
    history.check();
}
