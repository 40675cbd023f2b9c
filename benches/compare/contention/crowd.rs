//! What a turn on one key costs if many instances wait for it.
//!
//! Each instance is a process with one caller, which acquires the key in a loop and holds it for 50
//! ms. Scripts and Redis's CPU time are given per served request, and ratios are relative to 8
//! instances. The second table sends bursts, and holds of mixed lengths, with the same arrival
//! times to 1 and to 8 instances.

use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{StreamExt, stream};
use tokio::time::sleep;
use tower_redis_lock::LockKey;

use super::arrivals::{Arrival, WORK, lockers, p99_of_waiting, poisson, send};
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, monotonic_now, print_all, wait_for_line, wait_for_start};
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave};
use crate::servers::server::Server;

/// A `max_wait` with which no request is refused.
const PATIENT: Duration = Duration::from_secs(30);
/// The callers start at different moments of this time, so that they do not all give up together.
const SPREAD: Duration = Duration::from_secs(1);
const WARM_UP: Duration = Duration::from_secs(2);
/// Longer than one turn for each of 64 instances. A quick run has fewer rounds instead of shorter ones.
const SPAN: Duration = Duration::from_millis(3_500);
const BURST: usize = 10;
/// Long enough for the key to become free between bursts.
const BETWEEN_BURSTS: Duration = Duration::from_millis(700);

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    loops(plan, report).await;
    uneven_loads(plan, report).await;
}

struct Sample {
    /// For each request that was served.
    scripts: f64,
    /// Redis CPU time for each request that was served, in ms.
    server_cpu: f64,
    /// The share of the time for which a handler ran.
    used: f64,
}

/// One load after the other, because a crowd can use all processors.
async fn loops(plan: &Plan, report: &mut Report) {
    let mut contenders = [
        Contender::new("8", || in_a_loop(8, PATIENT)),
        Contender::new("64", || in_a_loop(64, PATIENT)),
        Contender::new("200, `max_wait` 1 s", || in_a_loop(200, Duration::from_secs(1))),
    ];
    interleave(&mut contenders, plan.samples(3)).await;
    let figures: [fn(&Sample) -> f64; 3] = [|s| s.scripts, |s| s.server_cpu, |s| s.used];
    let rows = contenders.iter().map(|contender| {
        let cells = figures.map(|figure| {
            [short(contender.median(figure)), ratio(&contender.each(figure), &contenders[0].each(figure))]
        });
        [contender.name.to_owned()].into_iter().chain(cells.into_iter().flatten()).collect()
    });
    let head = [
        "instances",
        "scripts per request",
        "ratio",
        "Redis CPU time per request, ms",
        "ratio",
        "share of the time in a handler",
        "ratio",
    ];
    report.table("crowd", head.map(str::to_owned).into(), rows.collect());
}

/// Each instance is a process, so that the holder does not share a runtime with the crowd.
async fn in_a_loop(instances: u32, max_wait: Duration) -> Sample {
    let server = Server::start().await;
    let (url, max_wait) = (server.url(), max_wait.as_millis().to_string());
    let start = async |index: u32| {
        let delay = (SPREAD * index / instances).as_millis().to_string();
        Child::start(&["caller", &url, &max_wait, &delay]).await
    };
    let mut callers: Vec<_> = stream::iter(0..instances).map(start).buffered(4).collect().await;
    join_all(callers.iter_mut().map(Child::go)).await;
    sleep(WARM_UP).await;
    let (scripts, cpu, start) = (server.scripts().await, server.cpu(), now());
    sleep(SPAN).await;
    let (scripts, cpu, end) = (server.scripts().await - scripts, server.cpu() - cpu, now());
    // A handler that is running now has a part of its time in the span.
    sleep(WORK * 2).await;

    join_all(callers.iter_mut().map(Child::go)).await;
    let (mut served, mut worked) = (0.0, 0.0);
    for caller in &mut callers {
        let [turns] = caller.numbers().await;
        for _ in 0..turns as usize {
            let [from, to] = caller.numbers().await;
            served += f64::from((start..end).contains(&to));
            worked += (to.min(end) - from.max(start)).max(0.0);
        }
    }
    join_all(callers.into_iter().map(Child::end)).await;
    Sample {
        scripts: scripts / served,
        server_cpu: cpu.as_secs_f64() * 1e3 / served,
        used: worked / (end - start),
    }
}

fn now() -> f64 {
    monotonic_now().as_secs_f64()
}

/// One process of [`in_a_loop`]. It sends the next request as soon as the last one was served or
/// refused. When it is asked, it prints the number of its turns, and the start and end of each.
pub(crate) async fn call(url: &str, max_wait: Duration, delay: Duration) {
    let (locker, key) = (&lockers(url, 1, max_wait).await[0], LockKey::new("key").expect("valid"));
    let handler = |_| async {
        let start = now();
        sleep(WORK).await;
        [start, now()]
    };
    let mut turns = Vec::new();
    let requests = async {
        sleep(delay).await;
        loop {
            // A Redis that the crowd overloads causes timeouts too. They count as refusals.
            turns.extend(locker.with_lock_scoped(&key, handler).await.ok());
        }
    };
    wait_for_start().await;
    tokio::select! {
        () = requests => {}
        () = wait_for_line() => {}
    }
    print_all([turns.len() as f64]);
    turns.into_iter().for_each(print_all);
}

/// Loads in which a waiter cannot foresee its turn. They mostly sleep, so all run at the same time.
async fn uneven_loads(plan: &Plan, report: &mut Report) {
    let bursts = || {
        let pause = |number| if number % BURST == 0 { BETWEEN_BURSTS } else { Duration::ZERO };
        (0..BURST * plan.samples(40)).map(move |number| Arrival { after: pause(number), work: WORK })
    };
    let works = [5, 5, 5, 5, 200].map(Duration::from_millis);
    let mixed = || poisson(0.7, &works).take(plan.samples(450));
    let (bursts, mixed) = join(row("bursts of 10", bursts), row("holds of 5 ms and 200 ms", mixed)).await;
    let head = ["load", "p99 wait on 1 instance, ms", "on 8 instances, ms", "ratio"];
    report.table("crowd uneven", head.map(str::to_owned).into(), vec![bursts, mixed]);
}

async fn row<A: Iterator<Item = Arrival>>(load: &str, arrivals: impl Fn() -> A) -> Vec<String> {
    let p99 = async |instances| {
        let server = Server::start().await;
        let requests = send(&lockers(&server.url(), instances, PATIENT).await, arrivals()).await;
        assert!(requests.iter().all(|request| request.ended.is_some()), "all requests are served");
        p99_of_waiting(&requests)
    };
    let (one, eight) = join(p99(1), p99(8)).await;
    vec![load.to_owned(), short(one), short(eight), short(eight / one)]
}
