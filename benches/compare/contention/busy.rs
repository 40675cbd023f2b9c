//! The highest rate that eight instances serve on busy keys while CPU time is short, and two runs at a
//! fixed rate.
//!
//! A jam starts by chance and then feeds itself, so one rate says little. Each round searches a ladder of
//! rates by bisection, with new instances for each rate.

use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;
use test_support::eventually::{eventually, secs};
use test_support::redis_server::free_port;
use tokio::process::Command;
use tokio::time::sleep;

use crate::contenders::builds::Build;
use crate::contenders::peers::{Handwritten, Ours, Peer};
use crate::harness::fixed_rate;
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, print_all, wait_for_start};
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::server::cpu_of_process;

const INSTANCES: usize = 8;
const SPAN: Duration = Duration::from_secs(5);
/// A rate counts as served if a smaller share of its requests fails.
const MOST_REFUSED: f64 = 0.005;
/// Five runs find the highest of this many rates.
const RATES: i32 = 31;
const HICCUP: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, PartialEq)]
enum Machine {
    /// Two endless loops for each core, and one instance is stopped for 80 of every 100 ms.
    Busy,
    /// The same, and all instances are first stopped for a [`HICCUP`], which starts a jam.
    AfterHiccup,
    /// Redis runs under valgrind on one core, and everything else on another.
    SlowRedis,
    Calm,
}

impl Machine {
    fn keys(self, rate: u32) -> u32 {
        if self == Self::SlowRedis { 199 } else { rate / 30 }
    }

    /// The rates of the ladder, from step 0. The last one must be too high for each lock, or it caps the ratios.
    fn rate(self, step: i32) -> u32 {
        let (lowest, factor) = if self == Self::Busy { (160.0, 1.085_f64) } else { (2700.0, 1.07) };
        (lowest * factor.powi(step) / 10.0).round() as u32 * 10
    }

    fn runs_clients_under(self) -> &'static [&'static str] {
        if self == Self::SlowRedis { &["taskset", "-c", "0"] } else { &["env"] }
    }
}

struct Redis {
    url: String,
    process: tokio::process::Child,
}

impl Redis {
    async fn start(machine: Machine) -> Self {
        let slowed = ["taskset", "-c", "1", "valgrind", "--tool=none", "--quiet"];
        let (under, port) = (if machine == Machine::SlowRedis { &slowed[..] } else { &["env"] }, free_port());
        let mut command = Command::new(under[0]);
        command.args(&under[1..]).args(["redis-server", "--bind", "127.0.0.1", "--save", "", "--port"]);
        command.arg(port.to_string()).stdout(Stdio::null()).kill_on_drop(true);
        let process = command.spawn().expect("redis-server and valgrind have to be installed");
        eventually("Redis to listen", secs(60), async || TcpStream::connect(("127.0.0.1", port)).is_ok())
            .await;
        // On a younger server, a new store delays its first work.
        sleep(secs(3)).await;
        Self { url: format!("redis://127.0.0.1:{port}/"), process }
    }

    fn cpu(&self) -> Duration {
        cpu_of_process(self.process.id().expect("a running server"))
    }
}

/// The share of requests that failed, the median and p99 of the response time in ms, and Redis's CPU time
/// for each request in µs.
type Sample = [f64; 4];

async fn run(machine: Machine, redis: &Redis, lock: &Build, rate: u32) -> Sample {
    let under = machine.runs_clients_under();
    let mut instances = join_all((0..INSTANCES).map(|_| lock.start(under, "recovering", &redis.url))).await;
    let ports = join_all(instances.iter_mut().map(Child::ask)).await;
    let ports = ports.iter().map(|[port]| port.to_string()).collect::<Vec<_>>().join(",");
    let (span, load) = (SPAN.as_millis().to_string(), format!("{rate},{}", machine.keys(rate)));
    let mut clients = Child::start_under(under, &["random keys", &ports, &span, &load]).await;
    let measure = async {
        let before = redis.cpu();
        let [refused, p50, p99] = clients.ask().await;
        [refused, p50, p99, (redis.cpu() - before).div_duration_f64(SPAN * rate) * 1e6]
    };
    if !matches!(machine, Machine::Busy | Machine::AfterHiccup) {
        return measure.await;
    }
    // With a session of its own, the scheduler gives each loop as much time as all other processes together.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let _loops =
        join_all((0..cores * 2).map(|_| Child::start_under(&["setsid"], &["spin", "", "0", ""]))).await;
    let stutter = async {
        if machine == Machine::AfterHiccup {
            instances.iter().for_each(|instance| instance.signal(Signal::STOP));
            sleep(HICCUP).await;
            instances.iter().for_each(|instance| instance.signal(Signal::CONT));
        }
        loop {
            for (signal, millis) in [(Signal::STOP, 80), (Signal::CONT, 20)] {
                instances[0].signal(signal);
                sleep(Duration::from_millis(millis)).await;
            }
        }
    };
    tokio::select! {
        sample = measure => sample,
        sample = stutter => sample,
    }
}

/// Half of the lowest rate stands for a round in which no rate was served.
async fn highest_rate(machine: Machine, redis: &Redis, lock: &Build) -> f64 {
    let (mut served, mut failed) = (-1, RATES);
    while failed - served > 1 {
        let step = i32::midpoint(served, failed);
        let [refused, ..] = run(machine, redis, lock, machine.rate(step)).await;
        if refused < MOST_REFUSED { served = step } else { failed = step }
    }
    f64::from(if served < 0 { machine.rate(0) / 2 } else { machine.rate(served) })
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let (locks, mut rows) = (Build::all(&[Handwritten::NAME, Ours::NAME, Ours::WITHOUT_QUEUE]), Vec::new());
    for (machine, load) in [(Machine::Busy, "busy machine"), (Machine::SlowRedis, "slow Redis")] {
        if !plan.includes_part("busy", load) {
            continue;
        }
        let redis = &Redis::start(machine).await;
        let mut contenders: Vec<_> = locks
            .iter()
            .map(|lock| Contender::new(lock.name, move || highest_rate(machine, redis, lock)))
            .collect();
        interleave(&mut contenders, plan.rounds(5)).await;
        for Contender { name, samples, .. } in &contenders {
            let [lowest, median, highest] =
                [0.0, 0.5, 1.0].map(|share| short(quantile(samples.clone(), share)));
            let (rounds, ratio) = (format!("{lowest}–{highest}"), ratio(samples, &contenders[0].samples));
            rows.push(vec![load.to_owned(), (*name).to_owned(), median, rounds, ratio]);
        }
    }
    let head = ["load", "lock", "highest rate served", "range of the rounds", "ratio to hand-written"];
    report.table("busy", head.map(str::to_owned).into(), rows);
    if plan.includes_part("busy", "fixed") {
        fixed_rates(&locks, plan, report).await;
    }
}

async fn fixed_rates(locks: &[Build], plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for (machine, load, rate) in
        [(Machine::Calm, "calm", 1000), (Machine::AfterHiccup, "busy machine, hiccup", 300)]
    {
        let redis = &Redis::start(machine).await;
        let mut contenders: Vec<_> = locks
            .iter()
            .map(|lock| Contender::new(lock.name, move || run(machine, redis, lock, rate)))
            .collect();
        interleave(&mut contenders, plan.rounds(5)).await;
        for contender in &contenders {
            let [refused, p50, p99, cpu] = [0, 1, 2, 3].map(|index| contender.median(|sample| sample[index]));
            let figures = [rate.into(), refused * 100.0, p50, p99, cpu].map(short);
            rows.push([load, contender.name].map(str::to_owned).into_iter().chain(figures).collect());
        }
    }
    let head = [
        "load",
        "lock",
        "requests per second",
        "refused, %",
        "p50, ms",
        "p99, ms",
        "CPU time of Redis per request, µs",
    ];
    report.table("busy fixed", head.map(str::to_owned).into(), rows);
}

/// The process of the clients. `load` is the rate and the number of keys. Prints the first three numbers of a
/// [`Sample`].
pub(crate) async fn send(ports: &str, span: Duration, load: &str) {
    let ports: Vec<_> = ports.split(',').map(|port| port.parse().expect("a port")).collect();
    let (rate, keys) = load.split_once(',').expect("two numbers");
    let [rate, keys] = [rate, keys].map(|number| number.parse().expect("a number"));
    // An earlier run may have left locks behind.
    let run = fastrand::u32(..);
    let opens_connections = |number| format!("/lock/{run}-first-{number}");
    fixed_rate::send(&ports, 100, Duration::from_millis(400), opens_connections).await;
    wait_for_start().await;
    let answers =
        fixed_rate::send(&ports, rate, span, |_| format!("/lock/{run}-{}", fastrand::u32(..keys))).await;
    let refused = answers.iter().filter(|answer| !answer.is_ok).count() as f64 / answers.len() as f64;
    let times: Vec<_> = answers.iter().map(|answer| answer.took.as_secs_f64() * 1e3).collect();
    print_all([refused, quantile(times.clone(), 0.5), quantile(times, 0.99)]);
}

/// Uses a core until the benchmark closes this process's input.
pub(crate) async fn spin() {
    std::thread::spawn(|| {
        loop {
            std::hint::black_box(());
        }
    });
    wait_for_start().await;
}
