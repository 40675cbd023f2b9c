//! One key for all tasks, with about a millisecond of work per turn.
//!
//! The tasks share one instance, or are spread evenly over several. Each instance is a locker or a
//! client with its own connections, so instances can pass the lock to each other only through Redis.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::contenders::peers::{Handwritten, Ours, Peer, Rslock};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, short};
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::monitor::counting;
use crate::servers::server::Server;

const TASKS: usize = 64;
const INSTANCES: [usize; 2] = [1, 8];
const WORK: Duration = Duration::from_millis(1);

#[derive(Debug)]
struct Sample {
    turns: f64,
    per_second: f64,
    /// Milliseconds of waiting for a turn.
    p50: f64,
    p99: f64,
    worst: f64,
}

/// Each task acquires the lock `turns` times.
async fn run<P: Peer>(instances: &[P], key: &str, turns: usize) -> Sample {
    let start = Instant::now();
    let workers: Vec<_> = (0..TASKS)
        .map(|task| {
            let peer = instances[task % instances.len()].clone();
            let key = peer.key(key);
            tokio::spawn(async move {
                let mut waits = Vec::with_capacity(turns);
                for _ in 0..turns {
                    let asked = Instant::now();
                    let held = peer.acquire(&key).await;
                    waits.push(asked.elapsed().as_secs_f64() * 1e3);
                    sleep(WORK).await;
                    peer.release(&key, held).await;
                }
                waits
            })
        })
        .collect();
    let mut waits = Vec::new();
    for worker in workers {
        waits.extend(worker.await.expect("a task ends"));
    }
    Sample {
        turns: waits.len() as f64,
        per_second: waits.len() as f64 / start.elapsed().as_secs_f64(),
        p50: quantile(waits.clone(), 0.5),
        p99: quantile(waits.clone(), 0.99),
        worst: quantile(waits, 1.0),
    }
}

/// Counts in a separate run, because `MONITOR` slows Redis down.
async fn commands_per_turn<P: Peer>(server: &Server, instances: &[P], prefix: &str, turns: usize) -> f64 {
    let (sample, commands) =
        counting(server, &format!("{prefix}:counted"), run(instances, "counted", turns)).await;
    commands / sample.turns
}

/// Returns one row for each lock.
async fn compare(server: &Server, plan: &Plan, instances: usize) -> Vec<Vec<String>> {
    let url = server.url();
    let ours = &join_all((0..instances).map(|_| Ours::new(server))).await;
    let polling = &(0..instances).map(|_| Ours::without_queue(&url)).collect::<Vec<_>>();
    let handwritten = &join_all((0..instances).map(|_| Handwritten::without_delay(&url))).await;
    let rslock = &(0..instances).map(|_| Rslock::at(&url)).collect::<Vec<_>>();
    // Without a queue, unlucky tasks wait for seconds, so the run has to be longer than that.
    let turns = plan.samples(20);
    let mut contenders = [
        Contender::new(Ours::NAME, || run(ours, "hot", turns)),
        Contender::new(Ours::WITHOUT_QUEUE, || run(polling, "polled", turns)),
        Contender::new(Handwritten::NAME, || run(handwritten, "hot", turns)),
        Contender::new(Rslock::NAME, || run(rslock, "hot", turns)),
    ];
    interleave(&mut contenders, plan.rounds(5)).await;
    let commands = [
        commands_per_turn(server, ours, "ours", turns).await,
        commands_per_turn(server, polling, "ours", turns).await,
        commands_per_turn(server, handwritten, "handwritten", turns).await,
        commands_per_turn(server, rslock, "rslock", turns).await,
    ];

    let rows = contenders.iter().zip(commands).map(|(contender, commands)| {
        let median = |value: fn(&Sample) -> f64| contender.median(value);
        let figures =
            [median(|s| s.p50), median(|s| s.p99), median(|s| s.worst), median(|s| s.per_second), commands];
        [instances.to_string(), contender.name.to_owned()].into_iter().chain(figures.map(short)).collect()
    });
    rows.collect()
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for instances in INSTANCES {
        rows.extend(compare(server, plan, instances).await);
    }
    let head = [
        "instances",
        "lock",
        "p50 wait, ms",
        "p99 wait, ms",
        "longest wait, ms",
        "turns per second",
        "commands per turn",
    ];
    report.table("hot_key", head.map(str::to_owned).into(), rows);
}
