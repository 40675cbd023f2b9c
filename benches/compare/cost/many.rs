//! Many locks that one process holds.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tower_redis_lock::LockGuard;

use crate::contenders::peers::{Ours, Peer, TTL};
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, answer_each};
use crate::harness::report::{Report, short};
use crate::harness::rounds::median;
use crate::servers::server::Server;

const TASKS: usize = 64;

/// The process: acquires the locks. Then it responds with the bytes of memory for each, the µs for another one, and
/// the number of lost locks.
pub(crate) async fn hold(url: &str, locks: usize) {
    let ours = Ours::at(url).await;
    // What the first locks need, such as connections, is not counted.
    let first = acquire(&ours, "first", TASKS).await;
    sleep(Duration::from_secs(1)).await;
    drop(first);
    let before = resident_bytes();
    let held = acquire(&ours, "many", locks).await;
    answer_each(async || {
        let memory = (resident_bytes() - before) / locks as f64;
        let mut took = Vec::new();
        for index in 0..1_000 {
            let start = Instant::now();
            let key = ours.key(&format!("another:{index}"));
            let another = ours.acquire(&key).await;
            ours.release(&key, another).await;
            took.push(start.elapsed().as_secs_f64() * 1e6);
        }
        let lost = held.iter().filter(|lock| !lock.held().is_held()).count();
        [memory, median(took), lost as f64]
    })
    .await;
}

async fn acquire(ours: &Ours, name: &'static str, locks: usize) -> Vec<LockGuard> {
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let ours = ours.clone();
            tokio::spawn(async move {
                let mut held = Vec::new();
                for index in (task..locks).step_by(TASKS) {
                    held.push(ours.acquire(&ours.key(&format!("{name}:{index}"))).await);
                }
                held
            })
        })
        .collect();
    let mut held = Vec::with_capacity(locks);
    for task in tasks {
        held.extend(task.await.expect("a task ends"));
    }
    held
}

/// Memory of this process, without the pages of its code.
fn resident_bytes() -> f64 {
    memory_bytes("RssAnon:")
}

/// A field of this process's status. `NaN` where the system has no `/proc`.
fn memory_bytes(field: &str) -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kilobytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<f64>().ok());
    kilobytes.map_or(f64::NAN, |kilobytes| kilobytes * 1024.0)
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for locks in [1_000, 10_000, 100_000] {
        let mut process = Child::start(&["many", &server.url(), "0", &locks.to_string()]).await;
        // One script for each renewal, and one with which the watch sees the renewed key again.
        let (before, start) = (server.scripts().await, Instant::now());
        sleep(plan.span(TTL / 3)).await;
        let per_second = (server.scripts().await - before) / start.elapsed().as_secs_f64();
        let [memory, another, lost] = process.ask().await;
        rows.push([locks as f64, memory, another, per_second, lost].map(short).into());
    }
    let head = ["locks", "bytes per lock", "one more, µs", "commands per second", "lost"];
    report.table("many", head.map(str::to_owned).into(), rows);
}
