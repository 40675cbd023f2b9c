//! A scheduled job that can be made to fail, hang or crash, to try the alerts in `dashboards`.
//!
//! `cargo run --example faulty_job -- --listen 127.0.0.1:3000 --fault fails` serves `/metrics`.
//! `POST /report` calls `run_once` with work that always fails.
//!
//! This job keeps the default `max_hold`, so `--fault hangs` makes it overdue. Copy `worker` instead.

#![allow(missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

#[path = "common/arguments.rs"]
mod arguments;
#[path = "common/signals.rs"]
mod signals;

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::routing::post;
use clap::{Parser, ValueEnum};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker, MemoryStore, OwnerLabel, RedisStore, Run, Schedule, lock_key};

/// Runs a job on a schedule, and serves its metrics.
#[derive(Parser)]
struct Options {
    /// Address on which to serve /metrics and /report
    #[arg(long, default_value = "127.0.0.1:3000")]
    listen: SocketAddr,

    /// URL of the Redis server that stores the locks; without it, they are stored in memory
    #[arg(long, env = "REDIS_URL", hide_env_values = true)]
    redis_url: Option<String>,

    /// Name of this instance, shown as the lock holder in other instances' logs
    #[arg(long, default_value = "faulty-job", value_parser = OwnerLabel::new)]
    instance: OwnerLabel,

    /// Time until a lock expires if it is not renewed
    #[arg(long, default_value = "30s", value_parser = arguments::duration)]
    ttl: Duration,

    /// The name of the job
    #[arg(long, default_value = "bills")]
    name: String,

    /// Interval between runs of the job
    #[arg(long, default_value = "2s", value_parser = arguments::duration)]
    every: Duration,

    /// How long after its scheduled time a run may still start
    #[arg(long, default_value = "3s", value_parser = arguments::duration)]
    start_within: Duration,

    /// How long a healthy run takes
    #[arg(long, default_value = "1s", value_parser = arguments::duration)]
    work: Duration,

    /// The fault to simulate in each run
    #[arg(long)]
    fault: Option<Fault>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Fault {
    Fails,
    Panics,
    Hangs,
    Crashes,
}

async fn send_bills(run: Run, work: Duration, fault: Option<Fault>) -> Result<(), &'static str> {
    let work = match fault {
        Some(Fault::Fails) => return Err("the mail server refuses the bills"),
        Some(Fault::Panics) => panic!("a bill has no address"),
        Some(Fault::Hangs) => Duration::MAX,
        // Like a process that is killed for its memory, this runs no destructor and releases no lock.
        Some(Fault::Crashes) => std::process::exit(137),
        None => work,
    };
    tokio::select! {
        () = sleep(work) => Ok(()),
        () = run.shutting_down() => Err("the bills are left to another instance"),
    }
}

async fn report(State(locker): State<Locker>) -> Result<String, String> {
    let key = lock_key!("report").map_err(|error| error.to_string())?;
    let work = |_| async { Err::<(), _>("the report has no template") };
    Ok(format!("{:?}\n", locker.with_name("report").run_once(&key, Duration::from_mins(1), work).await))
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    arguments::exit_code(run().await)
}

async fn run() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(arguments::log_has_colours()).init();
    let Options { listen, redis_url, instance, ttl, name, every, start_within, work, fault } =
        arguments::parse();
    let terminated = signals::termination()?;

    let app = Router::new().route("/report", post(report));
    #[cfg(feature = "prometheus")]
    let app = app.route_service("/metrics", tower_redis_lock::telemetry::prometheus::install()?);

    let locker = match redis_url {
        Some(url) => Locker::builder(RedisStore::new(&url)?, "billing:"),
        None => {
            eprintln!("using in-memory locks; set --redis-url to share them between instances");
            Locker::builder(MemoryStore::new(), "billing:")
        }
    };
    let settings = LockSettings::builder().ttl(ttl).build()?;
    let name: &str = name.leak();
    let locker = locker.name(name).owner(instance).settings(settings).build()?;
    let schedule = Schedule::every(every)?.start_within(start_within);
    tokio::spawn(locker.run_on_schedule(name, schedule, move |run| send_bills(run, work, fault)));

    let (listener, app) = (TcpListener::bind(listen).await?, app.with_state(locker.clone()));
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    locker.serve_until(terminated, Duration::from_secs(5), server).await?;
    Ok(())
}
