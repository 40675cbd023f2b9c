//! Several keys at a time, and keys that several holders share.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::time::sleep;
use tower_redis_lock::{LockKey, Locker};

use crate::contenders::peers::{Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::processes::Child;
use crate::harness::report::{Report, ratio, table};
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::monitor::counting;
use crate::servers::server::Server;

const PROCESSES: usize = 3;
const PLACES: u8 = 3;
/// Work of the holder of one of several places.
const LONG_WORK: Duration = Duration::from_millis(100);
/// Work with single keys and batches.
const SHORT_WORK: Duration = Duration::from_millis(5);
const KEYS: usize = 40;
const BATCH: usize = 16;

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    pairs(server, plan, report).await;
    batches(server, plan, report).await;
    limits(server, plan, report).await;
    shared_limit(server, plan, report).await;
    expired_places(server, plan, report).await;
}

fn limited(ours: &Ours, name: &str, limit: u8) -> LockKey {
    ours.key(name).at_most(NonZeroU8::new(limit).expect("not 0"))
}

/// The locks of two free keys, in ms.
async fn pairs(server: &Server, plan: &Plan, report: &mut Report) {
    const PAIRS: usize = 500;
    let ours = &Ours::new(server).await;
    let keys = &["pair:a", "pair:b"].map(|name| ours.key(name));
    let together = || async move {
        let start = Instant::now();
        for _ in 0..PAIRS {
            let locks = ours.0.acquire_all(keys).await.expect("acquired");
            locks.release().await.expect("released");
        }
        start.elapsed().as_secs_f64() * 1e3 / PAIRS as f64
    };
    let one_by_one = || async move {
        let start = Instant::now();
        for _ in 0..PAIRS {
            let held = [ours.acquire(&keys[0]).await, ours.acquire(&keys[1]).await];
            let [first, second] = held.map(|lock| lock.release());
            let (first, second) = tokio::join!(first, second);
            first.and(second).expect("released");
        }
        start.elapsed().as_secs_f64() * 1e3 / PAIRS as f64
    };
    let mut contenders = [Contender::new("acquire_all", together), Contender::new("two locks", one_by_one)];
    interleave(&mut contenders, plan.rounds(9)).await;
    table("two free keys", &contenders, &[("ms", &|took: &f64| *took)]);
    let [together, one_by_one] = contenders.map(|contender| contender.samples);
    let ratio = ratio(&together, &one_by_one);
    report.ratio("two keys: time of `acquire_all`, ratio to two locks", ratio);
}

/// Batches of 16 of 40 keys alongside 60 clients of single keys, in two processes.
async fn batches(server: &Server, plan: &Plan, report: &mut Report) {
    let lines = in_processes(server, 2, "batches", plan.span(Duration::from_secs(10)), 30).await;
    let [acquired, refused, worst_wait] = [0, 1, 2].map(|column| lines.iter().map(move |line| line[column]));
    let (acquired, refused): (f64, f64) = (acquired.sum(), refused.sum());
    let wait = worst_wait.fold(0.0, f64::max);
    println!("\nbatches of {BATCH} of {KEYS} keys beside 60 clients of single keys");
    println!("  {acquired} within 1 s, {refused} refused; single keys waited for {wait:.0} ms (p99)");
    let share = acquired / (acquired + refused);
    report.figure("16 of 40 busy keys: share of batches acquired within 1 s", share);
}

/// One process of [`batches`]. Returns the batches that were acquired, those that were refused, and the p99 wait of single
/// keys in ms.
pub(crate) async fn run_batches(url: &str, span: Duration, clients: usize) -> [f64; 3] {
    let ours = Ours::at(url).await;
    let key = |number| ours.key(&format!("batch:{number}"));
    let keys: Arc<Vec<LockKey>> = Arc::new((0..KEYS).map(key).collect());
    let end = Instant::now() + span;
    let singles: Vec<_> = (0..clients)
        .map(|_| {
            let (ours, keys) = (ours.clone(), Arc::clone(&keys));
            tokio::spawn(async move {
                let mut waits = Vec::new();
                while Instant::now() < end {
                    let key = &keys[fastrand::usize(..KEYS)];
                    let asked = Instant::now();
                    let held = ours.acquire(key).await;
                    waits.push(asked.elapsed().as_secs_f64() * 1e3);
                    sleep(SHORT_WORK).await;
                    ours.release(key, held).await;
                }
                waits
            })
        })
        .collect();
    let settings = ours.0.settings().to_builder().max_wait(Duration::from_secs(1)).build();
    let impatient = ours.0.with_settings(settings.expect("valid"));
    let mut batches = Vec::new();
    while Instant::now() < end {
        let (locker, mut keys) = (impatient.clone(), Vec::clone(&keys));
        fastrand::shuffle(&mut keys);
        batches.push(tokio::spawn(async move {
            let Ok(locks) = locker.acquire_all(&keys[..BATCH]).await else { return false };
            sleep(SHORT_WORK).await;
            locks.release().await.is_ok()
        }));
        sleep(Duration::from_millis(200)).await;
    }
    let (mut acquired, mut waits) = (0, Vec::new());
    let all = batches.len();
    for batch in batches {
        acquired += usize::from(batch.await.expect("a batch ends"));
    }
    for single in singles {
        waits.extend(single.await.expect("a client ends"));
    }
    [acquired as f64, (all - acquired) as f64, quantile(waits, 0.99)]
}

/// What the holders of a key with a limit did.
struct Filled {
    turns: usize,
    most_at_once: usize,
    /// Work within the span, in seconds.
    worked: f64,
}

/// `tasks` take turns until the span has passed.
async fn fill(locker: &Locker, key: &LockKey, tasks: usize, work: Duration, span: Duration) -> Filled {
    let settings = locker.settings().to_builder().max_waiters(tasks).build().expect("valid");
    let locker = locker.with_settings(settings);
    let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let end = Instant::now() + span;
    let tasks: Vec<_> = (0..tasks)
        .map(|_| {
            let (locker, key) = (locker.clone(), key.clone());
            let (running, most) = (Arc::clone(&running), Arc::clone(&most));
            tokio::spawn(async move {
                let (mut turns, mut worked) = (0, Duration::ZERO);
                while let Some(left) = end.checked_duration_since(Instant::now()) {
                    let Ok(guard) = locker.acquire_within(&key, left).await else { break };
                    let start = Instant::now();
                    most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    sleep(work).await;
                    running.fetch_sub(1, Ordering::SeqCst);
                    worked += Instant::now().min(end).saturating_duration_since(start);
                    turns += 1;
                    guard.release().await.expect("released");
                }
                (turns, worked)
            })
        })
        .collect();
    let (mut turns, mut worked) = (0, 0.0);
    for task in tasks {
        let (more, time) = task.await.expect("a task ends");
        turns += more;
        worked += time.as_secs_f64();
    }
    Filled { turns, most_at_once: most.load(Ordering::SeqCst), worked }
}

/// 64 tasks of one process.
async fn limits(server: &Server, plan: &Plan, report: &mut Report) {
    let (ours, span) = (Ours::new(server).await, plan.span(Duration::from_secs(3)));
    println!("\n64 tasks of one process, places in use");
    let (mut least_used, mut most_excess) = (f64::INFINITY, f64::NEG_INFINITY);
    for limit in [3, 16, 64] {
        for work in [Duration::from_millis(1), LONG_WORK] {
            let key = limited(&ours, &format!("limit:{limit}:{}", work.as_millis()), limit);
            let filled = fill(&ours.0, &key, 64, work, span).await;
            let used = filled.worked / span.as_secs_f64() / f64::from(limit);
            println!(
                "  {limit:>2} places, {:>3} ms of work: {:.1} %, {:.0} turns per second, at most {} at once",
                work.as_millis(),
                used * 100.0,
                filled.turns as f64 / span.as_secs_f64(),
                filled.most_at_once
            );
            most_excess = most_excess.max(filled.most_at_once as f64 - f64::from(limit));
            if work == LONG_WORK {
                least_used = least_used.min(used);
            }
        }
    }
    report.figure("limit, 1 process: holders above it", most_excess);
    report.figure("limit, 1 process: lowest share of places in use", least_used);
}

/// Three processes share a limit of three.
async fn shared_limit(server: &Server, plan: &Plan, report: &mut Report) {
    let span = plan.span(Duration::from_secs(5));
    println!("\n{PLACES} places of {PROCESSES} processes, 100 ms of work");
    let (mut least_used, mut most_commands) = (f64::INFINITY, 0.0_f64);
    for clients in [4, 67, 334] {
        let work = in_processes(server, PROCESSES, "limit", span, clients);
        let (lines, commands) = counting(server, &format!("ours:shared:{clients}"), work).await;
        let turns: f64 = lines.iter().map(|line| line[0]).sum();
        let used = lines.iter().map(|line| line[1]).sum::<f64>() / span.as_secs_f64() / f64::from(PLACES);
        let clients = clients * PROCESSES;
        println!(
            "  {clients:>4} clients: {:.1} % in use, commands per turn {}",
            used * 100.0,
            commands.show(turns)
        );
        least_used = least_used.min(used);
        most_commands = most_commands.max(commands.total() / turns);
    }
    report.figure("limit, 3 processes: lowest share of places in use", least_used);
    report.figure("limit, 3 processes: most commands per turn", most_commands);
}

/// One process of [`shared_limit`]. Returns its turns, and its work in seconds.
pub(crate) async fn run_limit(url: &str, span: Duration, clients: usize) -> [f64; 3] {
    let ours = Ours::at(url).await;
    let key = limited(&ours, &format!("shared:{clients}"), PLACES);
    let filled = fill(&ours.0, &key, clients, LONG_WORK, span).await;
    [filled.turns as f64, filled.worked, 0.0]
}

/// The places of a process that was killed: from their expiry until a waiter runs, in ms.
async fn expired_places(server: &Server, plan: &Plan, report: &mut Report) {
    let (ours, mut took) = (Ours::new(server).await, Vec::new());
    for round in 0..plan.samples(24) {
        let name = format!("dead:{round}");
        let key = limited(&ours, &name, 2);
        let ttl = Duration::from_millis(fastrand::u64(150..250));
        let mut connection = server.connection().await;
        let mut set = redis::pipe();
        for place in [format!("ours:{name}"), format!("ours:place:2:{{ours:{name}}}")] {
            set.cmd("SET").arg(place).arg("killed").arg("PX").arg(ttl.as_millis() as u64);
        }
        let start = Instant::now();
        set.exec_async(&mut connection).await.expect("SET");
        let held = ours.acquire(&key).await;
        took.push(start.elapsed().saturating_sub(ttl).as_secs_f64() * 1e3);
        ours.release(&key, held).await;
    }
    println!("\nplace of a killed process, from its expiry until a waiter runs");
    println!("  median {:.2} ms, worst {:.2} ms", quantile(took.clone(), 0.5), quantile(took.clone(), 1.0));
    report.figure("limit: expired place to next holder, worst, ms", quantile(took, 1.0));
}

/// Runs this program again, and returns what each process printed.
async fn in_processes(
    server: &Server,
    processes: usize,
    kind: &str,
    span: Duration,
    clients: usize,
) -> Vec<Vec<f64>> {
    let (url, span, clients) = (server.url(), span.as_millis().to_string(), clients.to_string());
    let mut children = Vec::new();
    for _ in 0..processes {
        children.push(Child::start(&[kind, &url, &span, &clients]).await);
    }
    for child in &mut children {
        child.go().await;
    }
    let mut lines = Vec::new();
    for child in &mut children {
        let line = child.line().await;
        lines.push(line.split(' ').map(|number| number.parse().expect("a number")).collect());
    }
    lines
}
