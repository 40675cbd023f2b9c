//! Hundreds of clients race for a few orders, on two instances of a service.
//!
//! `cargo run --release --example stampede` shows what the lock does, and with `-- --without-lock` what happens without it.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks and a clock of its own")]

#[path = "common/arguments.rs"]
mod arguments;

use std::error::Error;
use std::io::{IsTerminal, stderr};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::routing::post;
use axum::{Extension, Router};
use clap::Parser;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::task::JoinSet;
use tower::ServiceExt;
use tower_redis_lock::telemetry::names::STORE_OPERATION_DURATION;
use tower_redis_lock::{LockLayer, LockSettings, Locker, MemoryStore, RedisStore, RouteKey};

const CLIENTS: usize = 300;
const REQUESTS_PER_CLIENT: usize = 10;
const REQUESTS: usize = CLIENTS * REQUESTS_PER_CLIENT;
const ORDERS: usize = 6;
const WORK: Duration = Duration::from_millis(20);

#[derive(Parser)]
struct Options {
    /// URL of the Redis server that stores the locks; without it, they are stored in memory
    #[arg(long, env = "REDIS_URL", hide_env_values = true)]
    redis_url: Option<String>,
    /// Run the handlers without a lock
    #[arg(long)]
    without_lock: bool,
}

/// What the handlers observe.
#[derive(Default)]
struct Shop {
    running: [AtomicU32; ORDERS],
    overlaps: AtomicU32,
}

/// When a client sent its request, and how long the handler waited and ran.
#[derive(Clone, Copy)]
struct SentAt(Instant);
#[derive(Clone, Copy)]
struct Times(Duration, Duration);

async fn ship(
    State(shop): State<Arc<Shop>>,
    Path(order): Path<usize>,
    Extension(SentAt(sent)): Extension<SentAt>,
) -> Extension<Times> {
    let started = Instant::now();
    if shop.running[order].fetch_add(1, Relaxed) > 0 {
        shop.overlaps.fetch_add(1, Relaxed);
    }
    tokio::time::sleep(WORK).await;
    shop.running[order].fetch_sub(1, Relaxed);
    Extension(Times(started - sent, started.elapsed()))
}

/// One instance of the service, with a locker of its own.
fn instance(shop: &Arc<Shop>, store: &MemoryStore, options: &Options) -> Result<Router, Box<dyn Error>> {
    let mut ship = post(ship);
    if !options.without_lock {
        let locker = match &options.redis_url {
            Some(url) => Locker::new(RedisStore::new(url)?, "stampede:")?,
            None => Locker::new(store.clone(), "stampede:")?,
        };
        // The burst of requests can keep a small machine too busy to read Redis's replies in time.
        let locker =
            locker.with_settings(LockSettings::builder().command_timeout(Duration::from_secs(5)).build()?);
        let locks = LockLayer::new(locker, RouteKey::new("order:{id}")?.typed::<usize>("id")?);
        ship = ship.route_layer(locks);
    }
    Ok(Router::new().route("/orders/{id}/ship", ship).with_state(Arc::clone(shop)))
}

/// Sends requests one after the other. Returns each status, with the times if the handler ran.
async fn client(number: usize, service: Router, done: Arc<AtomicU32>) -> Vec<(StatusCode, Option<Times>)> {
    let mut results = Vec::new();
    for _ in 0..REQUESTS_PER_CLIENT {
        let request = Request::post(format!("/orders/{}/ship", number % ORDERS))
            .extension(SentAt(Instant::now()))
            .body(Body::empty())
            .unwrap_or_else(|error| panic!("{error}"));
        let Ok(response) = service.clone().oneshot(request).await;
        results.push((response.status(), response.extensions().get().copied()));
        done.fetch_add(1, Relaxed);
    }
    results
}

#[tokio::main]
async fn main() -> ExitCode {
    arguments::exit_code(run().await)
}

async fn run() -> Result<(), Box<dyn Error>> {
    let options: Options = arguments::parse();
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let (shop, store) = (Arc::<Shop>::default(), MemoryStore::new());
    let instances = [instance(&shop, &store, &options)?, instance(&shop, &store, &options)?];

    let done = Arc::<AtomicU32>::default();
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        // The clients of each order use both instances.
        let service = instances[number / ORDERS % 2].clone();
        clients.spawn(client(number, service, Arc::clone(&done)));
    }
    let progress = tokio::spawn(show_progress(done));
    let results = clients.join_all().await.concat();
    progress.abort();
    let times: Vec<_> = results.iter().filter_map(|(_, times)| *times).collect();
    if times.is_empty() {
        return Err("no request was handled: check that Redis can be reached at --redis-url".into());
    }
    let count = |wanted| results.iter().filter(|(status, _)| *status == wanted).count();

    let percentiles = |mut times: Vec<Duration>| {
        times.sort();
        let at = |percent: usize| times[(times.len() - 1) * percent / 100].as_millis();
        format!("{} / {} / {} ms", at(50), at(90), at(99))
    };
    println!("{REQUESTS} requests of {CLIENTS} clients for {ORDERS} orders, on 2 instances");
    println!("  handled                      {}", times.len());
    println!("  answered with 409            {}", count(StatusCode::CONFLICT));
    // A request gets 503 if Redis does not answer in time, and 500 if its lock is lost.
    for status in [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::SERVICE_UNAVAILABLE] {
        if count(status) > 0 {
            println!("  answered with {}            {}", status.as_u16(), count(status));
        }
    }
    println!("  overlapping handlers         {}", shop.overlaps.load(Relaxed));
    println!("  waiting, p50 / p90 / p99     {}", percentiles(times.iter().map(|times| times.0).collect()));
    println!("  running, p50 / p90 / p99     {}", percentiles(times.iter().map(|times| times.1).collect()));
    println!(
        "  store commands per request   {:.2}",
        store_commands(&metrics.render()) as f64 / REQUESTS as f64
    );
    Ok(())
}

async fn show_progress(done: Arc<AtomicU32>) {
    while stderr().is_terminal() {
        let width = done.load(Relaxed) as usize * 40 / REQUESTS;
        eprint!("\r[{:<40}]\r", "#".repeat(width));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The number of commands, from the metrics of both lockers.
fn store_commands(metrics: &str) -> u64 {
    let count = format!("{STORE_OPERATION_DURATION}_count");
    let lines = metrics.lines().filter(|line| line.starts_with(&count));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}
