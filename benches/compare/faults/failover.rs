//! What restarts and failovers of Redis do to the handlers of three processes.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::events::{EVENTS, Event};
use super::witness::{self, EVENT, Handler, Record, busy_locks};
use crate::contenders::peers::{Handwritten, Ours, Peer, Rslock};
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, monotonic_now};
use crate::harness::report::Report;
use crate::harness::rounds::quantile;

const PROCESSES: usize = 3;
/// Runs under load at the same time, each with its own servers. More would fill two cores, and
/// delay the holders whose reaction is measured.
pub(crate) const LOADED: usize = 6;
/// Meanwhile, other runs start their servers, or wait for their last handlers.
pub(crate) const STARTED: usize = 16;
/// How long the load continues when Redis works again.
const AFTERWARDS: Duration = Duration::from_secs(2);
/// The time for late releases. A lock that still exists then counts as one that stays.
const CLEAN_UP: Duration = Duration::from_secs(1);

const COLUMNS: [&str; 7] = [
    "overlapping pairs",
    "longest overlap, ms",
    "cancelled",
    "leftover locks",
    "5xx",
    "delays",
    "slowest free key, ms",
];

/// The hand-written lock cannot follow the redirections of a cluster. rslock cannot ask a sentinel,
/// and is built without its feature `cluster`.
fn locks_for(event: Event) -> &'static [&'static str] {
    match event {
        Event::ClusterFailover => &[Ours::NAME],
        Event::SentinelCrash(..) | Event::SentinelFailover => &[Ours::NAME, Handwritten::NAME],
        _ => &[Ours::NAME, Handwritten::NAME, Rslock::NAME],
    }
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let rows: Vec<_> = EVENTS
        .into_iter()
        .flat_map(|event| locks_for(event).iter().map(move |lock| (event, *lock)))
        .collect();
    let loaded = &Semaphore::new(LOADED);
    // In reverse, so that the short restarts are last, and no long run continues alone.
    let runs = rows.iter().rev().cycle().take(rows.len() * plan.samples(2));
    let runs = stream::iter(runs)
        .map(async |&(event, lock)| ((event, lock), run(event, EVENT, lock, loaded).await.figures));
    let runs: Vec<_> = runs.buffer_unordered(STARTED).collect().await;

    let rows = rows.iter().map(|row @ (event, lock)| {
        let runs = || runs.iter().filter(|(of, _)| of == row);
        let cells = (0..COLUMNS.len()).map(|column| range(runs().map(|(_, run)| run[column]).collect()));
        [event.to_string(), (*lock).to_owned()].into_iter().chain(cells).collect()
    });
    let head = ["event", "lock"].into_iter().chain(COLUMNS).map(str::to_owned);
    report.table("failover", head.collect(), rows.collect());
}

/// What one run has shown.
pub(crate) struct Outcome {
    /// One for each of the [`COLUMNS`].
    figures: [f64; COLUMNS.len()],
    pub(crate) handlers: Vec<Handler>,
    /// When Redis worked again, in seconds on the clock of the machine.
    pub(crate) recovered: f64,
}

/// Causes `event` when the load has run for the time `after`.
pub(crate) async fn run(event: Event, after: Duration, lock: &str, loaded: &Semaphore) -> Outcome {
    let mut deployment = event.deploy().await;
    let (load, pause) = if event == Event::IdleTimeout { ("quiet", "3000") } else { ("busy", "100") };
    let mut processes = Vec::new();
    for _ in 0..PROCESSES {
        processes.push(Child::start(&[load, &deployment.url, pause, lock]).await);
    }

    let permit = loaded.acquire().await.expect("not closed");
    join_all(processes.iter_mut().map(Child::go)).await;
    event.cause(&mut deployment, Instant::now() + after).await;
    let recovered = monotonic_now().as_secs_f64();
    sleep(AFTERWARDS).await;
    drop(permit);

    let records = join_all(processes.iter_mut().map(witness::stop)).await;
    sleep(CLEAN_UP).await;
    let stay = deployment.count_keys(busy_locks(lock)).await;
    let handlers: Vec<_> = records.iter().flat_map(|record| record.handlers.iter().copied()).collect();
    assert!(event == Event::IdleTimeout || !handlers.is_empty(), "{event}: no handler has run");
    let overlaps = overlaps(&handlers);
    let most = |figure: fn(&Record) -> f64| records.iter().map(figure).fold(0.0, f64::max);
    let figures = [
        overlaps.len() as f64,
        overlaps.into_iter().fold(0.0, f64::max),
        handlers.iter().filter(|handler| handler.is_cut_off).count() as f64,
        stay as f64,
        records.iter().map(|record| record.errors).sum(),
        most(|record| record.delays),
        most(|record| record.slowest),
    ];
    Outcome { figures, handlers, recovered }
}

/// For each pair of handlers of one key that ran at the same time: for how long, in ms.
pub(crate) fn overlaps(handlers: &[Handler]) -> Vec<f64> {
    let pairs = handlers.iter().enumerate().flat_map(|(index, one)| {
        let of_its_key = handlers[..index].iter().filter(|other| other.key == one.key);
        of_its_key.map(|other| (one.end.min(other.end) - one.start.max(other.start)) * 1e3)
    });
    pairs.filter(|shared| *shared > 0.0).collect()
}

/// Rounded up, so that no overlap is shown as 0 ms.
pub(crate) fn range(values: Vec<f64>) -> String {
    let [low, high] = [0.0, 1.0].map(|share| quantile(values.clone(), share).ceil());
    if low == high { format!("{low}") } else { format!("{low}–{high}") }
}
