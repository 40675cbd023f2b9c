//! Whether a busy service comes back after a short stall of Redis, and how soon.
//!
//! A service collapses only near its capacity, which differs between machines. So each load first searches
//! for the highest rate that this crate serves without a stall.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use crate::contenders::builds::Build;
use crate::contenders::peers::{Handwritten, Ours, Peer};
use crate::harness::fixed_rate::{self, Answer};
use crate::harness::plan::Plan;
use crate::harness::processes::Child;
use crate::harness::report::Report;
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::server::Server;

const INSTANCES: usize = 4;
const KEYS: u32 = 999;
const BEFORE_STALL: Duration = Duration::from_secs(1);
const STALL: Duration = Duration::from_millis(800);
/// The second that is judged, counted from the end of the stall.
const LATER: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(5);
/// The load goes on after that second. Its last requests would otherwise find an idle service.
const AFTERWARDS: Duration = Duration::from_secs(1);
/// A request counts as served if it gets 200 within this time.
const SERVED_WITHIN: Duration = Duration::from_millis(300);
/// A rate is steady if its p99 stays below this for [`STEADY_FOR`]. With [`SERVED_WITHIN`], a rate that is a
/// tenth above the capacity would pass.
const STEADY_P99: Duration = Duration::from_millis(50);
const STEADY_FOR: Duration = Duration::from_secs(3);
/// A shared machine's speed varies by a third. After one lucky run, most rounds would be above its capacity, and
/// the hand-written lock would not recover either.
const STEADY_RUNS: usize = 4;
/// Five steps find the highest of this many rates.
const RATES: i32 = 31;

struct Load {
    name: &'static str,
    route: &'static str,
    scheme: &'static str,
    /// The rate is that of the first one.
    locks: &'static [&'static str],
}

const ONE_KEY: Load = Load { name: "one key", route: "lock", scheme: "redis", locks: &[Ours::NAME] };
const LOADS: [Load; 5] = [
    Load { locks: &[Ours::NAME, Ours::WITHOUT_QUEUE, Handwritten::NAME], ..ONE_KEY },
    Load { name: "semaphore", route: "semaphore", ..ONE_KEY },
    Load { name: "two keys", route: "two", ..ONE_KEY },
    Load { name: "pool", locks: &[Ours::POOL], ..ONE_KEY },
    Load { name: "TLS", scheme: "rediss", ..ONE_KEY },
];

struct Sample {
    /// The share of the requests in [`LATER`] that got 200, however late.
    ok_later: f64,
    /// Seconds from the end of the stall to the last request that was not served. Infinite if that was not
    /// before [`LATER`].
    recovery: f64,
    /// The requests that did not get 200.
    failed: f64,
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for load in LOADS.iter().filter(|load| plan.includes_part("recovery", load.name)) {
        let locks = Build::all(load.locks);
        let highest = highest_rate(load, &locks[0]).await;
        for percent in [70, 90] {
            let rate = highest * percent / 100;
            let mut contenders: Vec<_> =
                locks.iter().map(|lock| Contender::new(lock.name, move || stall(load, lock, rate))).collect();
            interleave(&mut contenders, plan.samples(5)).await;
            for contender in &contenders {
                let seconds = |share| match quantile(contender.each(|sample| sample.recovery), share) {
                    f64::INFINITY => format!("over {}", LATER.start.as_secs()),
                    seconds => format!("{seconds:.1}"),
                };
                rows.push(vec![
                    load.name.to_owned(),
                    format!("{rate} ({percent} %)"),
                    contender.name.to_owned(),
                    format!("{:.0}", quantile(contender.each(|sample| sample.ok_later), 0.0) * 100.0),
                    seconds(0.5),
                    seconds(1.0),
                    format!("{:.0}", contender.median(|sample| sample.failed)),
                ]);
            }
        }
    }
    let head = [
        "load",
        "requests per second",
        "lock",
        "got 200 after 4 s, worst round, %",
        "all served again, s",
        "worst round, s",
        "failed requests",
    ];
    report.table("recovery", head.map(str::to_owned).into(), rows);
}

/// Searches rates that are 8 % apart, from 3,000 to 30,000 a second.
async fn highest_rate(load: &Load, lock: &Build) -> u32 {
    let rate = |step| (30.0 * 1.08_f64.powi(step)).round() as u32 * 100;
    let (mut served, mut failed) = (-1, RATES);
    while failed - served > 1 {
        let step = i32::midpoint(served, failed);
        if is_steady(load, lock, rate(step)).await { served = step } else { failed = step }
    }
    rate(served)
}

async fn is_steady(load: &Load, lock: &Build, rate: u32) -> bool {
    for _ in 0..STEADY_RUNS {
        let answers = Service::start(load, lock).await.send(load, rate, STEADY_FOR).await;
        let slow = answers.iter().filter(|answer| !answer.is_ok || answer.took >= STEADY_P99).count();
        if slow * 100 >= answers.len() {
            return false;
        }
    }
    true
}

async fn stall(load: &Load, lock: &Build, rate: u32) -> Sample {
    let service = Service::start(load, lock).await;
    let stall = async {
        sleep(BEFORE_STALL).await;
        service.redis.pause();
        sleep(STALL).await;
        service.redis.resume();
        Instant::now()
    };
    let (answers, resumed) =
        join(service.send(load, rate, BEFORE_STALL + STALL + LATER.end + AFTERWARDS), stall).await;
    let after_stall = |answer: &Answer| answer.sent.saturating_duration_since(resumed);
    let recovery =
        answers.iter().filter(|answer| !is_served(answer)).map(after_stall).max().unwrap_or_default();
    Sample {
        ok_later: share_of_ok(answers.iter().filter(|answer| LATER.contains(&after_stall(answer)))),
        recovery: if recovery < LATER.start { recovery.as_secs_f64() } else { f64::INFINITY },
        failed: answers.iter().filter(|answer| !answer.is_ok).count() as f64,
    }
}

fn is_served(answer: &Answer) -> bool {
    answer.is_ok && answer.took < SERVED_WITHIN
}

fn share_of_ok<'a>(answers: impl Iterator<Item = &'a Answer> + Clone) -> f64 {
    answers.clone().filter(|answer| answer.is_ok).count() as f64 / answers.count() as f64
}

struct Service {
    _instances: Vec<Child>,
    ports: Vec<u16>,
    redis: Server,
}

impl Service {
    async fn start(load: &Load, lock: &Build) -> Self {
        let redis = Server::start().await;
        let (.., port) = redis.kinds().into_iter().find(|kind| kind.1 == load.scheme).expect("a scheme");
        let url = format!("{}://127.0.0.1:{port}/", load.scheme);
        let mut instances = join_all((0..INSTANCES).map(|_| lock.start(&["env"], "recovering", &url))).await;
        let ports = join_all(instances.iter_mut().map(Child::ask)).await;
        let ports = ports.into_iter().map(|[port]| port as u16).collect();
        let service = Self { _instances: instances, ports, redis };
        // On a new server, each instance delays its first work by 0.5 s. Under load, that is a stall too.
        service.send(load, 100, Duration::from_millis(40)).await;
        service
    }

    async fn send(&self, load: &Load, rate: u32, span: Duration) -> Vec<Answer> {
        fixed_rate::send(&self.ports, rate, span, |number| format!("/{}/{}", load.route, number % KEYS)).await
    }
}
