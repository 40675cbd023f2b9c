//! Thousands of scheduled jobs of one name, with one tick, on three processes that serve requests.

use std::future::ready;
use std::time::{Duration, UNIX_EPOCH};

use axum::{Router, body::Body, routing::get};
use futures_util::future::join_all;
use http::Request;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};
use tower::ServiceExt;
use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;
use tower_redis_lock::{LockLayer, Locker, RedisStore, RouteKey, Schedule, lock_key};

use crate::faults::failover::range;
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, print_all, wait_for_line, wait_for_start};
use crate::harness::report::{Report, short};
use crate::harness::rounds::{median, quantile};
use crate::servers::server::Server;

const PROCESSES: usize = 3;
const NAME: &str = "reports";
/// The time in which the processes start, and their jobs read their records.
const BEFORE_TICK: Duration = Duration::from_secs(6);
/// A process is done when it has seen all jobs succeed, or this long after the tick.
const GIVE_UP: Duration = Duration::from_secs(60);
const REQUEST_EVERY: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Round {
    /// How many times each job has run.
    runs: Vec<u32>,
    /// From the tick to the start of the last run, in ms.
    last_start: f64,
    refused: f64,
    /// The other fields are from the worst process.
    p99: f64,
    peak_to_idle: f64,
    series: f64,
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    // The single job is the reference for the number of series.
    for (jobs, count) in [(1, 1), (3_000, plan.rounds(3)), (30_000, plan.rounds(3))] {
        let mut rounds = Vec::new();
        for _ in 0..count {
            rounds.push(round(jobs).await);
        }
        let runs = || rounds.iter().flat_map(|round| &round.runs);
        let all = |figure: fn(&Round) -> f64| rounds.iter().map(figure).collect::<Vec<_>>();
        rows.push(vec![
            jobs.to_string(),
            count.to_string(),
            runs().filter(|&&runs| runs == 0).count().to_string(),
            runs().filter(|&&runs| runs > 1).count().to_string(),
            short(median(all(|round| round.last_start))),
            all(|round| round.refused).iter().sum::<f64>().to_string(),
            short(quantile(all(|round| round.p99), 1.0)),
            short(quantile(all(|round| round.peak_to_idle), 1.0)),
            range(all(|round| round.series)),
        ]);
    }
    let head = [
        "jobs",
        "rounds",
        "did not run",
        "ran more than once",
        "last start after the tick, ms",
        "requests refused",
        "request p99, ms",
        "peak memory, ratio to idle",
        "series",
    ];
    report.table("jobs", head.map(str::to_owned).into(), rows);
}

async fn round(jobs: usize) -> Round {
    let server = Server::start().await;
    let tick = now() + BEFORE_TICK;
    let mut processes = Vec::new();
    for _ in 0..PROCESSES {
        let arguments = ["jobs", &server.url(), &tick.as_millis().to_string(), &jobs.to_string()];
        processes.push(Child::start(&arguments).await);
    }
    join_all(processes.iter_mut().map(Child::go)).await;

    let mut round = Round { runs: vec![0; jobs], ..Round::default() };
    for process in &mut processes {
        let [refused, p99, peak_to_idle] = process.numbers().await;
        round.refused += refused;
        round.p99 = round.p99.max(p99);
        round.peak_to_idle = round.peak_to_idle.max(peak_to_idle);
    }
    for process in &mut processes {
        let [runs, series] = process.ask().await;
        round.series = round.series.max(series);
        for _ in 0..runs as usize {
            let [job, late] = process.numbers().await;
            round.runs[job as usize] += 1;
            round.last_start = round.last_start.max(late);
        }
    }
    round
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().expect("after 1970")
}

/// The first number in the line of `text` that begins with `name`.
fn number_after(name: &str, text: &str) -> f64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name)).expect("such a line");
    line.split_whitespace().find_map(|word| word.parse().ok()).expect("a number")
}

fn memory(field: &str) -> f64 {
    number_after(field, &std::fs::read_to_string("/proc/self/status").expect("Linux"))
}

/// Sends requests for free keys through the layer until `end` resolves. Returns how many were refused,
/// and their p99 in ms. A latency counts from the planned time, so it includes a busy runtime.
async fn requests_until(locker: &Locker, from: Instant, end: impl Future) -> [f64; 2] {
    let layer = LockLayer::new(
        locker.clone(),
        RouteKey::new("order:{id}").expect("valid").typed::<String>("id").expect("valid"),
    );
    let app = Router::new().route("/{id}", get(async || ()).route_layer(layer));
    let (mut requests, mut timer) = (JoinSet::new(), interval_at(from, REQUEST_EVERY));
    let send = async {
        loop {
            let planned = timer.tick().await;
            let request = Request::get(format!("/{}", fastrand::u64(..))).body(Body::empty()).expect("valid");
            let response = app.clone().oneshot(request);
            requests.spawn(async move { (response.await.expect("infallible").status(), planned.elapsed()) });
        }
    };
    tokio::select! {
        _ = end => {}
        () = send => {}
    }
    let responses = requests.join_all().await;
    let refused = responses.iter().filter(|(status, _)| !status.is_success()).count();
    [refused as f64, quantile(responses.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect(), 0.99)]
}

/// The process, with the default settings. Its daily jobs are first due at the time `tick` since 1970.
/// When all have succeeded, it prints the figures of its requests and memory. On request, it prints
/// its number of runs and of series, and then with the job and the lateness of each run.
pub(crate) async fn run(url: &str, tick: Duration, jobs: usize) {
    const DAY: Duration = Duration::from_secs(86_400);
    let recorder =
        tower_redis_lock::with_buckets!(PrometheusBuilder::new()).expect("buckets").build_recorder();
    let metrics = recorder.handle();
    metrics::set_global_recorder(recorder).expect("no other recorder");
    let locker = Locker::new(RedisStore::new(url).expect("a valid URL"), "ours:").expect("a locker");
    let reports = locker.with_name(NAME);
    let time_of_day = Duration::from_millis((tick.as_millis() % DAY.as_millis()) as u64);
    let daily = Schedule::every(DAY).expect("valid").offset(time_of_day).not_before(UNIX_EPOCH + tick);

    wait_for_start().await;
    let (started, mut runs) = unbounded_channel();
    for job in 0..jobs {
        let (key, started) = (lock_key!("report", job).expect("valid"), started.clone());
        tokio::spawn(reports.run_on_schedule_for(&key, daily.clone(), move |run| {
            let late = run.due().elapsed().unwrap_or_default();
            ready(started.send([job as f64, late.as_secs_f64() * 1e3]))
        }));
    }
    let at_tick = Instant::now() + tick.saturating_sub(now());
    sleep(tick.saturating_sub(now() + Duration::from_millis(500))).await;
    let idle = memory("VmRSS:");
    let all_succeeded = async {
        // The gauge shows the job with the earliest deadline, so it is zero until each has succeeded.
        while number_after(JOB_LAST_SUCCESS, &metrics.render()) == 0.0 && now() < tick + GIVE_UP {
            sleep(Duration::from_millis(400)).await;
        }
    };
    let [refused, p99] = requests_until(&locker, at_tick, all_succeeded).await;
    print_all([refused, p99, memory("VmHWM:") / idle]);
    wait_for_line().await;
    runs.close();
    let label = format!("lock=\"{NAME}\"");
    let series = metrics.render().lines().filter(|line| line.contains(&label)).count();
    print_all([runs.len() as f64, series as f64]);
    while let Some(run) = runs.recv().await {
        print_all(run);
    }
}
