//! One key on many instances, against the same arrivals on one instance.
//!
//! All rows of one load run at the same time, so they see the same machine. Commands are counted in
//! a second run on other servers, because `MONITOR` slows Redis down.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, Locker};

use super::arrivals::{Request, WORK, lockers, p99_of_waiting, poisson, send};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, short};
use crate::servers::monitor::counting;
use crate::servers::network;
use crate::servers::server::Server;

const MAX_WAIT: Duration = Duration::from_secs(1);
/// A request counts as overtaken by one that was sent at least this much later.
const LATER: Duration = Duration::from_millis(20);

/// The name, way and number of instances of each row, and the index of the row that it is compared with.
const KINDS: [(&str, Way, usize, usize); 7] = [
    ("1", Way::Near, 1, 0),
    ("2", Way::Near, 2, 0),
    ("8", Way::Near, 8, 0),
    ("32", Way::Near, 32, 0),
    ("8, without a watch", Way::Blind, 8, 0),
    ("1, 1 ms away", Way::Far, 1, 5),
    ("8, 1 ms away", Way::Far, 8, 5),
];

/// How the instances reach Redis.
enum Way {
    Near,
    /// With a round trip of 1 ms.
    Far,
    /// As a user who may not watch keys.
    Blind,
}

impl Way {
    async fn url(&self, server: &Server) -> String {
        let address = server.address();
        match self {
            Self::Near => server.url(),
            Self::Far => {
                format!("redis://127.0.0.1:{}/", network::listen(&address, Duration::from_micros(500)))
            }
            Self::Blind => {
                let mut user = redis::cmd("ACL");
                user.arg(&["SETUSER", "blind", "on", ">pw", "~*", "+@all", "-client|tracking"]);
                user.exec_async(&mut server.connection().await).await.expect("ACL SETUSER");
                format!("redis://blind:pw@{address}/")
            }
        }
    }
}

/// Runs `load` for all [`KINDS`] at the same time, each on a server of its own.
async fn on_each_kind<T>(load: impl AsyncFn(&Server, &[Locker]) -> T) -> Vec<T> {
    let instances = join_all(KINDS.iter().map(async |(_, way, count, _)| {
        let server = Server::start().await;
        (lockers(&way.url(&server).await, *count, MAX_WAIT).await, server)
    }));
    let instances = instances.await;
    let runs = instances.iter().zip(0..).map(async |((lockers, server), index)| {
        // So that the rows do not wake at the same moments.
        sleep(Duration::from_millis(7) * index).await;
        load(server, lockers).await
    });
    join_all(runs).await
}

/// The mean time in ms from the end of one request to the start of the next, if that one has waited.
fn gap(requests: &[Request]) -> f64 {
    let turn = |request: &Request| Some((request.sent + request.waited, request.ended?, request.sent));
    let mut turns: Vec<_> = requests.iter().filter_map(turn).collect();
    turns.sort_unstable();
    let pairs = turns.iter().zip(&turns[1..]).filter(|((_, ended, _), (.., sent))| sent < ended);
    let gaps: Vec<_> = pairs.map(|((_, ended, _), (started, ..))| *started - *ended).collect();
    gaps.iter().sum::<Duration>().as_secs_f64() * 1e3 / gaps.len() as f64
}

/// Per cent refused, p99 wait in ms, per cent overtaken, and the [`gap`].
fn figures(requests: &[Request]) -> [f64; 4] {
    let per_cent = |count: usize| 100.0 * count as f64 / requests.len() as f64;
    let is_overtaken = |request: &&Request| {
        let passes = |other: &Request| {
            other.sent >= request.sent + LATER && other.sent + other.waited < request.sent + request.waited
        };
        requests.iter().any(|other| other.ended.is_some() && passes(other))
    };
    [
        per_cent(requests.iter().filter(|request| request.ended.is_none()).count()),
        p99_of_waiting(requests),
        per_cent(requests.iter().filter(is_overtaken).count()),
        gap(requests),
    ]
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let arrivals = |share, requests| poisson(share, &[WORK]).take(plan.samples(requests));
    let timed = async |share, requests| {
        on_each_kind(async |_, lockers| send(lockers, arrivals(share, requests)).await).await
    };
    let counted = async |share| {
        let commands = async |server: &Server, lockers: &[Locker]| {
            let (requests, commands) =
                counting(server, "ours:key", send(lockers, arrivals(share, 500))).await;
            commands / requests.len() as f64
        };
        on_each_kind(commands).await
    };
    // Refusals and the p99 come from a few long queues, and a high load needs many requests to have
    // enough of them. That run mostly sleeps, so the three shorter ones take turns alongside it.
    let (low, high) = (0.7, 0.85);
    let shorter = async { (timed(low, 1000).await, counted(low).await, counted(high).await) };
    let (at_high, (at_low, low_commands, high_commands)) = join(timed(high, 5000), shorter).await;

    let mut rows = Vec::new();
    for (share, runs, commands) in [(low, at_low, low_commands), (high, at_high, high_commands)] {
        let runs: Vec<_> = runs.iter().map(|requests| figures(requests)).zip(commands).collect();
        for ((name, _, _, baseline), ([refused, p99, overtaken, gap], commands)) in KINDS.iter().zip(&runs) {
            let figures =
                [*refused, *p99, p99 / runs[*baseline].0[1], *overtaken, *gap, *commands].map(short);
            rows.push(
                [format!("{:.0} %", share * 100.0), (*name).to_owned()].into_iter().chain(figures).collect(),
            );
        }
    }
    let head = [
        "offered load",
        "instances",
        "refused, %",
        "p99 wait, ms",
        "ratio of p99",
        "overtaken, %",
        "gap between turns, ms",
        "commands per request",
    ];
    report.table("instances", head.map(str::to_owned).into(), rows);
    delays(server, report).await;
}

/// The time from a release to the second waiter's lock, if the first one is cancelled, or stops as
/// a killed process does: it sends nothing more.
async fn delays(server: &Server, report: &mut Report) {
    let (lockers, key) =
        (lockers(&server.url(), 3, MAX_WAIT).await, LockKey::new("instances:delay").expect("valid"));
    for (cause, is_cancelled) in [("cancelled", true), ("killed", false)] {
        let mut worst = Duration::ZERO;
        for _ in 0..10 {
            let guard = lockers[0].acquire_unsupervised(&key).await.expect("acquired");
            let mut first = Some(Box::pin(lockers[1].acquire_unsupervised(&key)));
            let _waits = tokio::time::timeout(WORK, first.as_mut().expect("not dropped")).await;
            let release = async {
                sleep(WORK).await;
                first.take_if(|_| is_cancelled);
                let released = Instant::now();
                guard.release().await.expect("released");
                released
            };
            let (second, released) = tokio::join!(lockers[2].acquire_unsupervised(&key), release);
            worst = worst.max(released.elapsed());
            drop(first);
            second.expect("acquired").release().await.expect("released");
        }
        report.figure(
            format!("delay caused by a waiter that was {cause}, worst of 10, ms"),
            worst.as_secs_f64() * 1e3,
        );
    }
}
