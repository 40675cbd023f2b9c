//! Free locks, acquired by a growing number of tasks.

use std::time::{Duration, Instant};

use super::chart::{self, Sample};
use crate::contenders::peers::{Bare, Handwritten, Ours, Peer, Rslock};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio};
use crate::harness::rounds::{Contender, interleave, quantile, warm_up};
use crate::servers::server::{Server, own_cpu};

const TASKS: [usize; 9] = [1, 2, 4, 8, 16, 32, 64, 128, 512];

const NAMES: [&str; 4] = [Ours::NAME, Handwritten::NAME, Rslock::NAME, Bare::NAME];

/// `tasks` tasks acquire and release locks, as fast as they can, for `span`. Each lock has another key, because a
/// process that acquires the same lock continuously pauses for others.
async fn run<P: Peer>(server: &Server, peer: &P, tasks: usize, span: Duration) -> Sample {
    let (cpu, server_cpu) = (own_cpu(), server.cpu());
    let start = Instant::now();
    let workers: Vec<_> = (0..tasks)
        .map(|task| {
            let peer = peer.clone();
            tokio::spawn(async move {
                let mut took = Vec::with_capacity(4096);
                let mut now = Instant::now();
                while now - start < span {
                    let key = peer.key(&format!("curve:{task}:{}", took.len()));
                    let held = peer.acquire(&key).await;
                    peer.release(&key, held).await;
                    let end = Instant::now();
                    took.push((end - now).as_secs_f64() * 1e6);
                    now = end;
                }
                took
            })
        })
        .collect();
    let mut took = Vec::new();
    for worker in workers {
        took.extend(worker.await.expect("a task ends"));
    }
    let turns = took.len() as f64;
    Sample {
        per_second: turns / start.elapsed().as_secs_f64(),
        cpu: (own_cpu() - cpu).as_secs_f64() * 1e6 / turns,
        server_cpu: (server.cpu() - server_cpu).as_secs_f64() * 1e6 / turns,
        p50: quantile(took.clone(), 0.5),
        p99: quantile(took, 0.99),
    }
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let ours = &Ours::new(server).await;
    let handwritten = &Handwritten::at(&server.url()).await;
    let rslock = &Rslock::at(&server.url());
    let bare = &Bare::new(server).await;
    let span = plan.span(Duration::from_millis(200));
    let (mut points, mut rows) = (Vec::new(), Vec::new());
    for tasks in TASKS {
        let mut contenders = [
            Contender::new(Ours::NAME, || run(server, ours, tasks, span)),
            Contender::new(Handwritten::NAME, || run(server, handwritten, tasks, span)),
            Contender::new(Rslock::NAME, || run(server, rslock, tasks, span)),
            Contender::new(Bare::NAME, || run(server, bare, tasks, span)),
        ];
        if points.is_empty() {
            warm_up(&contenders).await;
        }
        interleave(&mut contenders, plan.rounds(7)).await;
        let [ours, handwritten, rslock, _] =
            contenders.each_ref().map(|one| one.each(|sample| sample.per_second));
        rows.push(vec![tasks.to_string(), ratio(&ours, &handwritten), ratio(&ours, &rslock)]);
        let medians = contenders.map(|contender| Sample {
            per_second: contender.median(|sample| sample.per_second),
            cpu: contender.median(|sample| sample.cpu),
            server_cpu: contender.median(|sample| sample.server_cpu),
            p50: contender.median(|sample| sample.p50),
            p99: contender.median(|sample| sample.p99),
        });
        points.push((tasks, medians));
    }
    for (tasks, samples) in &points {
        println!("\n{tasks} tasks");
        for (name, sample) in NAMES.iter().zip(samples) {
            println!("  {name:<12} {sample:.0?}");
        }
    }
    if plan.writes {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../guide/curve.svg");
        std::fs::write(path, chart::draw(&NAMES, &points)).expect("the chart is writable");
    }
    report.table("curve", ["tasks", "ours / hand-written", "ours / rslock"].map(str::to_owned).into(), rows);
}
