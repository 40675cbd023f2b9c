//! Three processes use one Redis while random faults are injected one after the other. Afterwards, the test checks
//! that holders did not overlap, and that the process that was never killed has no leak.
//!
//! `CHAOS_SECONDS` is the length (default 20), and `CHAOS_SEED` selects the faults. Two runs of one
//! seed still differ in their tokens, jitter and timing.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use http::StatusCode;
use test_support::environment::number_from;
use test_support::eventually::{eventually, ms, secs};
use test_support::footprint::{Footprint, check_no_leaked_threads};
use test_support::history::{History, now_us};
use test_support::http::{Answer, logged_holdings};
use test_support::orders_process::{Orders, RunningOrders, ship_path};
use test_support::proxy::Proxy;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::{Load, Running, ends};
use test_support::settled::{check_no_orphans, check_orphans_expire, check_settled};
use test_support::tunnel::with_tls;

const TTL: Duration = ms(600);
const INSTANCES: usize = 3;
const CLIENTS: usize = 6;
const ORDERS: u64 = 20;

/// The faults, and how often each is chosen.
const FAULTS: [(Fault, u32); 11] = [
    (Fault::ResetRequests, 2),
    (Fault::KillProcess, 1),
    (Fault::PauseProcess, 2),
    (Fault::CutOff, 2),
    (Fault::SlowReplies, 2),
    (Fault::SlowCommands, 2),
    (Fault::CloseConnections, 2),
    (Fault::SwallowReplies, 3),
    (Fault::FlushScripts, 2),
    (Fault::PauseRedis, 1),
    (Fault::RestartRedisEmpty, 1),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    ResetRequests,
    KillProcess,
    PauseProcess,
    CutOff,
    SlowReplies,
    SlowCommands,
    CloseConnections,
    SwallowReplies,
    FlushScripts,
    PauseRedis,
    RestartRedisEmpty,
}

/// One process behind a proxy of its own, and its clients.
struct Instance {
    proxy: Proxy,
    url: String,
    has_queue: bool,
    orders: RunningOrders,
    load: Option<Load>,
}

impl Instance {
    async fn start(redis: &RedisServer, url: fn(&str) -> String, has_queue: bool) -> Self {
        let proxy = Proxy::to(redis.addr()).await;
        let url = url(&proxy.url());
        let orders = serve(&url, has_queue).await;
        Self { proxy, url, has_queue, orders, load: None }
    }

    fn start_load(&mut self) {
        self.load = Some(Load::start(&self.orders.http, CLIENTS, |_client, _round| {
            // Most are short, some need renewals.
            let work = if fastrand::u8(..) < 200 { fastrand::u64(..60) } else { fastrand::u64(..1200) };
            let order = || format!("o{}", fastrand::u64(..ORDERS));
            if fastrand::u8(..8) == 0 {
                format!("/transfers?from={}&to={}&work_ms={work}", order(), order())
            } else {
                ship_path(&order(), work) + "&log=true"
            }
        }));
    }

    async fn stop_load(&mut self, history: &mut History) {
        let answers = self.load.take().expect("the load was started").stop().await;
        history.add(answers.iter().flatten().flat_map(Answer::holdings));
        history.add(logged_holdings(&self.orders.log().all()));
    }
}

async fn serve(url: &str, has_queue: bool) -> RunningOrders {
    let orders = Orders::trusting(url).env("LOCK_WITHOUT_QUEUE", &(!has_queue).to_string());
    orders.ttl("600ms").max_wait("1s").stop_on_disconnect().start().await
}

/// Clients that send requests and reset their connections soon after.
async fn reset_requests(orders: &RunningOrders) {
    let addr = orders.addr;
    let client = |number: u64| {
        Running::start(async move {
            let (method, path) = match number % 2 {
                0 => ("POST", ship_path(&format!("o{}", number % ORDERS), 60_000) + "&log=true"),
                _ => ("GET", format!("/orders/o{}/export?chunk_ms=10", number % ORDERS)),
            };
            let request = RawRequest::send(addr, method, &path).await;
            tokio::time::sleep(ms(fastrand::u64(..50))).await;
            request.reset();
        })
    };
    ends((0..40).map(client).collect()).await;
}

struct Chaos {
    redis: RedisServer,
    instances: Vec<Instance>,
    random: fastrand::Rng,
    history: History,
    done: BTreeMap<Fault, usize>,
}

impl Chaos {
    async fn inject_fault(&mut self) {
        let fault = self.choose();
        *self.done.entry(fault).or_default() += 1;
        let span = TTL.mul_f64(0.1 + 1.9 * self.random.f64());
        // The first process is never killed, so that its footprint can be compared.
        let first = usize::from(fault == Fault::KillProcess);
        let instance = &mut self.instances[self.random.usize(first..INSTANCES)];
        match fault {
            Fault::ResetRequests => reset_requests(&instance.orders).await,
            Fault::KillProcess => {
                instance.orders.kill();
                instance.orders.log().to_end().await;
                instance.stop_load(&mut self.history).await;
                instance.orders = serve(&instance.url, instance.has_queue).await;
                instance.start_load();
            }
            Fault::PauseProcess => {
                instance.orders.pause().await;
                tokio::time::sleep(span).await;
                instance.orders.resume();
            }
            Fault::CutOff => {
                instance.proxy.freeze();
                tokio::time::sleep(span).await;
                instance.proxy.unfreeze();
            }
            Fault::SlowReplies => {
                instance.proxy.delay_replies(span / 4);
                tokio::time::sleep(span).await;
                instance.proxy.delay_replies(ms(0));
            }
            Fault::SlowCommands => {
                instance.proxy.delay_commands(span / 4);
                tokio::time::sleep(span).await;
                instance.proxy.delay_commands(ms(0));
            }
            Fault::CloseConnections => instance.proxy.close_all(),
            Fault::SwallowReplies => instance.proxy.swallow(self.random.usize(1..5)),
            Fault::FlushScripts => {
                let () = self.redis.command(&["SCRIPT", "FLUSH"]).await;
            }
            Fault::PauseRedis => {
                self.redis.pause().await;
                tokio::time::sleep(span).await;
                self.redis.resume();
            }
            Fault::RestartRedisEmpty => {
                let killed = now_us();
                self.redis.restart().await;
                self.history.lost_data(killed, now_us() + TTL.as_micros() as u64);
            }
        }
    }

    fn choose(&mut self) -> Fault {
        let all: u32 = FAULTS.iter().map(|(_fault, weight)| weight).sum();
        let mut left = self.random.u32(..all);
        for (fault, weight) in FAULTS {
            match left.checked_sub(weight) {
                Some(rest) => left = rest,
                None => return fault,
            }
        }
        unreachable!("less than the sum of all weights")
    }

    async fn run_load_without_faults(&mut self, time: Duration) {
        self.instances.iter_mut().for_each(Instance::start_load);
        tokio::time::sleep(time).await;
        self.stop_load().await;
    }

    async fn stop_load(&mut self) {
        for instance in &mut self.instances {
            instance.stop_load(&mut self.history).await;
        }
    }

    /// Waits until all processes work and are idle.
    async fn settle(&self) {
        for Instance { orders, .. } in &self.instances {
            // Replies that were to be dropped are delivered again.
            eventually("a request to be served again", secs(20), async || {
                // Each try uses a new key, because a failed try can leave its lock to expire.
                let answer = orders.ship(&format!("last-{}", fastrand::u64(..)), 0).await;
                assert_ne!(answer.status, StatusCode::CONFLICT, "the key is free: {answer:?}");
                answer.status == StatusCode::OK
            })
            .await;
            check_settled(orders, None).await;
        }
    }
}

/// Prints a line even if the test passes. The output of `eprintln` is hidden then.
fn say(line: &str) {
    let _no_terminal = writeln!(std::io::stderr(), "chaos: {line}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh chaos"]
async fn random_faults_cause_no_overlapping_holders_and_no_leaked_lock() {
    run(str::to_owned, [true; INSTANCES]).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh chaos"]
async fn random_faults_cause_no_overlapping_holders_and_no_leaked_lock_with_tls() {
    run(with_tls, [true; INSTANCES]).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh chaos"]
async fn random_faults_cause_no_overlapping_holders_and_no_leaked_lock_if_only_one_process_queues() {
    run(str::to_owned, [false, false, true]).await;
}

async fn run(url: fn(&str) -> String, have_queues: [bool; INSTANCES]) {
    // Each keeps all cores busy, and compares latencies.
    static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _alone = ALONE.lock().await;
    let seed = number_from("CHAOS_SEED").unwrap_or_else(|| fastrand::u64(..));
    let time = secs(number_from("CHAOS_SECONDS").unwrap_or(20));
    say(&format!("CHAOS_SEED={seed} for {time:?}"));
    let redis = RedisServer::start().await;
    let mut instances = Vec::new();
    for has_queue in have_queues {
        instances.push(Instance::start(&redis, url, has_queue).await);
    }
    let random = fastrand::Rng::with_seed(seed);
    let mut chaos = Chaos { redis, instances, random, history: History::default(), done: BTreeMap::new() };
    chaos.run_load_without_faults(secs(3)).await;
    chaos.settle().await;
    let start = Footprint::of(&chaos.instances[0].orders).await;
    say(&format!("at the start: {start}"));

    chaos.instances.iter_mut().for_each(Instance::start_load);
    let end = now_us() + time.as_micros() as u64;
    while now_us() < end {
        chaos.inject_fault().await;
        tokio::time::sleep(ms(chaos.random.u64(20..250))).await;
    }
    chaos.stop_load().await;

    let (holdings, faults) = (chaos.history.len(), chaos.done.values().sum::<usize>());
    say(&format!("{holdings} locks held, under {faults} faults: {:?}", chaos.done));
    chaos.history.check();
    assert!(holdings > 50, "too few requests were served");
    chaos.settle().await;
    // The faults killed holders and cut them off. Without faults, each lock must be released again.
    check_orphans_expire(&chaos.redis, TTL).await;
    for Instance { orders, .. } in &chaos.instances {
        orders.ship_when_available("after-the-faults").await;
        check_no_orphans(&chaos.redis, TTL).await;
    }
    let end = Footprint::of(&chaos.instances[0].orders).await;
    say(&format!("at the end:   {end}"));
    end.check_since(&start);
    check_no_leaked_threads(&chaos.instances[0].orders).await;
}
