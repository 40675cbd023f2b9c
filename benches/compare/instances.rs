//! One key on many instances, against the same arrivals on one instance.
//!
//! Each instance is a locker with its own thread and connections. All rows of one load run at the
//! same time, so they see the same machine. Commands are counted in a second run,
//! because `MONITOR` slows Redis down.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tower_redis_lock::{LockKey, Locker, RedisStore};

use crate::monitor::counting;
use crate::network;
use crate::plan::Plan;
use crate::report::{Report, short};
use crate::rounds::quantile;
use crate::server::Server;

const WORK: Duration = Duration::from_millis(50);
/// A request counts as overtaken by one that was sent at least this much later.
const LATER: Duration = Duration::from_millis(20);

struct Request {
    sent: Instant,
    waited: Duration,
    /// `None` if it was refused.
    ended: Option<Instant>,
}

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
        let address = format!("127.0.0.1:{}", server.port());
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

async fn lockers(url: &str, count: usize) -> Vec<Locker> {
    let lockers: Vec<_> = (0..count)
        .map(|_| Locker::new(RedisStore::new(url).expect("a valid URL"), "ours:").expect("a locker"))
        .collect();
    join_all(lockers.iter().map(Locker::check))
        .await
        .into_iter()
        .for_each(|check| check.expect("Redis works"));
    lockers
}

/// Sends seeded Poisson arrivals, so that the key is wanted for this share of the time.
async fn arrivals(lockers: &[Locker], share: f64, requests: usize) -> Vec<Request> {
    let (mut times, mut choices) = (fastrand::Rng::with_seed(1), fastrand::Rng::with_seed(2));
    let (mut due, mut tasks) = (Instant::now(), Vec::new());
    for _ in 0..requests {
        due += WORK.mul_f64(-(1.0 - times.f64()).ln() / share);
        sleep_until(due).await;
        let (locker, key) =
            (lockers[choices.usize(..lockers.len())].clone(), LockKey::new("key").expect("valid"));
        tasks.push(tokio::spawn(async move {
            let (sent, mut waited) = (Instant::now(), None);
            let work = |_| {
                waited = Some(sent.elapsed());
                sleep(WORK).map(|()| Instant::now())
            };
            let ended = locker.with_lock(&key, work).await.ok();
            Request { sent, waited: waited.unwrap_or_else(|| sent.elapsed()), ended }
        }));
    }
    join_all(tasks).await.into_iter().map(|request| request.expect("a task ends")).collect()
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

/// Per cent refused, p99 of waiting in ms, per cent overtaken, and the [`gap`].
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
        quantile(requests.iter().map(|request| request.waited.as_secs_f64() * 1e3).collect(), 0.99),
        per_cent(requests.iter().filter(is_overtaken).count()),
        gap(requests),
    ]
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    // With the index of the row that each is compared with.
    let kinds = [
        ("1", Way::Near, 1, 0),
        ("2", Way::Near, 2, 0),
        ("8", Way::Near, 8, 0),
        ("32", Way::Near, 32, 0),
        ("8, without a watch", Way::Blind, 8, 0),
        ("1, 1 ms away", Way::Far, 1, 5),
        ("8, 1 ms away", Way::Far, 8, 5),
    ];
    let mut rows = Vec::new();
    // Refusals and the p99 come from a few long queues, and a high load needs many requests to have enough of them.
    for (share, requests) in [(0.7, plan.samples(1000)), (0.85, plan.samples(5000))] {
        let runs = kinds.iter().enumerate().map(async |(index, (_, way, count, _))| {
            let server = &Server::start().await;
            let lockers = lockers(&way.url(server).await, *count).await;
            // So that the rows do not wake at the same moments.
            sleep(Duration::from_millis(7) * index as u32).await;
            let timed = arrivals(&lockers, share, requests).await;
            let (counted, commands) =
                counting(server, "ours:key", arrivals(&lockers, share, plan.samples(500))).await;
            (figures(&timed), commands.total() / counted.len() as f64)
        });
        let runs = join_all(runs).await;
        for ((name, _, _, baseline), ([refused, p99, overtaken, gap], commands)) in kinds.iter().zip(&runs) {
            let figures =
                [*refused, *p99, p99 / runs[*baseline].0[1], *overtaken, *gap, *commands].map(short);
            rows.push(
                [format!("{:.0} %", share * 100.0), (*name).to_owned()].into_iter().chain(figures).collect(),
            );
        }
    }
    let head = [
        "key wanted",
        "instances",
        "refused, %",
        "p99 of waiting, ms",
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
    let (lockers, key) = (lockers(&server.url(), 3).await, LockKey::new("instances:delay").expect("valid"));
    for (cause, is_cancelled) in [("cancelled", true), ("killed", false)] {
        let mut worst = Duration::ZERO;
        for _ in 0..10 {
            let guard = lockers[0].acquire(&key).await.expect("acquired");
            let mut first = Some(Box::pin(lockers[1].acquire(&key)));
            let _waits = tokio::time::timeout(WORK, first.as_mut().expect("not dropped")).await;
            let release = async {
                sleep(WORK).await;
                first.take_if(|_| is_cancelled);
                let released = Instant::now();
                guard.release().await.expect("released");
                released
            };
            let (second, released) = tokio::join!(lockers[2].acquire(&key), release);
            worst = worst.max(released.elapsed());
            drop(first);
            second.expect("acquired").release().await.expect("released");
        }
        report.figure(
            format!("delay by a waiter that was {cause}, worst of 10, ms"),
            worst.as_secs_f64() * 1e3,
        );
    }
}
