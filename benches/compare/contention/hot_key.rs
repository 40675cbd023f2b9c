//! One key for all tasks, with about a millisecond of work per turn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::contenders::peers::{Handwritten, Ours, Peer, Rslock};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, short};
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::monitor::counting;
use crate::servers::server::Server;

const TASKS: usize = 64;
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
async fn run<P: Peer>(peer: &P, key: &str, turns: usize) -> Sample {
    let peer = Arc::new(peer.clone());
    let start = Instant::now();
    let workers: Vec<_> = (0..TASKS)
        .map(|_| {
            let peer = Arc::clone(&peer);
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
async fn commands_per_turn<P: Peer>(server: &Server, peer: &P, prefix: &str, turns: usize) -> f64 {
    let (sample, commands) =
        counting(server, &format!("{prefix}:counted"), run(peer, "counted", turns)).await;
    commands / sample.turns
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let ours = &Ours::new(server).await;
    let handwritten = &Handwritten::without_delay(&server.url()).await;
    let rslock = &Rslock::at(&server.url());
    // Without a queue, unlucky tasks wait for seconds, so the run has to be longer than that.
    let turns = plan.samples(20);
    let mut contenders = [
        Contender::new(Ours::NAME, || run(ours, "hot", turns)),
        Contender::new(Handwritten::NAME, || run(handwritten, "hot", turns)),
        Contender::new(Rslock::NAME, || run(rslock, "hot", turns)),
    ];
    interleave(&mut contenders, plan.rounds(5)).await;
    let commands = [
        commands_per_turn(server, ours, "ours", turns).await,
        commands_per_turn(server, handwritten, "handwritten", turns).await,
        commands_per_turn(server, rslock, "rslock", turns).await,
    ];

    let rows = contenders.iter().zip(commands).map(|(contender, commands)| {
        let median = |value: fn(&Sample) -> f64| contender.median(value);
        let figures =
            [median(|s| s.p50), median(|s| s.p99), median(|s| s.worst), median(|s| s.per_second), commands];
        [contender.name.to_owned()].into_iter().chain(figures.map(short)).collect()
    });
    let head =
        ["lock", "p50 wait, ms", "p99 wait, ms", "longest wait, ms", "turns per second", "commands per turn"];
    report.table("hot_key", head.map(str::to_owned).into(), rows.collect());
}
