//! A scheduled job that every instance of a service starts, and that runs on one of them in each period.
//!
//! Start it several times and kill some of the instances:
//! `REDIS_URL=redis://127.0.0.1/ cargo run --example worker -- --every 10s`
//!
//! With `--batches 5`, press Ctrl-C during a run: the run stops after its current batch, and
//! another instance retries it before the next tick, if a try is left.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

#[path = "common/arguments.rs"]
mod arguments;
#[path = "common/signals.rs"]
mod signals;

use std::error::Error;
use std::num::NonZeroU32;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use clap::Parser;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{LockSettings, Locker, MemoryStore, OwnerLabel, RedisStore, Run, Schedule};

/// How long a run may continue after SIGTERM. Kubernetes kills the process after 30 s.
const DRAIN_LIMIT: Duration = Duration::from_secs(20);
/// What a batch needs in addition to its work: even the shortest sleep takes a timer tick.
const BATCH_OVERHEAD: Duration = Duration::from_millis(10);
/// The highest `max_hold` that the crate accepts.
const LONGEST_MAX_HOLD: Duration = Duration::from_hours(7 * 24);

/// Runs a simulated billing job once per interval, on only one of the running instances.
#[derive(Parser)]
struct Options {
    /// URL of the Redis server that stores the locks; without it, they are stored in memory
    #[arg(long, env = "REDIS_URL", hide_env_values = true)]
    redis_url: Option<String>,

    /// Name of this instance, shown as the lock holder in other instances' logs
    #[arg(long, env = "INSTANCE", default_value = "worker", value_parser = OwnerLabel::new)]
    instance: OwnerLabel,

    /// Interval between runs of the job
    #[arg(long, default_value = "10s", value_parser = period)]
    every: Duration,

    /// How many batches of bills each simulated run sends
    #[arg(long, default_value = "1")]
    batches: NonZeroU32,

    /// How long each simulated batch takes
    #[arg(long, default_value = "1s", value_parser = arguments::duration)]
    work: Duration,
}

fn period(text: &str) -> Result<Duration, String> {
    let period = arguments::duration(text).map_err(|error| error.to_string())?;
    Schedule::every(period).map(|_| period).map_err(|error| format!("the {error}"))
}

/// A retry starts again at the first batch, and a shutdown, a crash or a lost lock can cause one.
/// Real work therefore records each batch and skips the recorded ones, as the recipe in
/// `guide/jobs.md` does with bills. In the transaction of a batch, run `INSERT INTO batches (period,
/// batch) VALUES (:period, :batch) ON CONFLICT DO NOTHING`, and skip the batch if that adds no row.
/// A transaction cannot undo a call to another service, so give such a call an idempotency key.
/// To refuse the late writes of a former holder, check the fencing token as `examples/shop` does.
async fn send_bills(run: Run, every: Duration, batches: u32, work: Duration) -> Result<(), BoxError> {
    let period = run.due().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() / every.as_nanos();
    let fence = run.held().fencing_token().await?;
    println!("period {period}: started, with the fencing token {fence}");
    for batch in 1..=batches {
        sleep(work).await;
        // Without this check, a backlog would run until the drain stops it in the middle of a batch.
        if batch < batches && run.is_shutting_down() {
            println!("period {period}: stopped after batch {batch} of {batches}");
            // `Ok` would mark the period as done. After an error, another instance retries it
            // until the next tick.
            return Err("shutting down".into());
        }
    }
    println!("period {period}: finished");
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    arguments::exit_code(run().await)
}

async fn run() -> Result<(), Box<dyn Error>> {
    // The log says why Redis cannot be used, and which ticks were missed.
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(arguments::log_has_colours()).init();
    let Options { redis_url, instance, every, batches, work } = arguments::parse();
    let locker = match redis_url {
        Some(url) => Locker::builder(RedisStore::new(&url)?, "billing:"),
        None => {
            eprintln!("using in-memory locks; set --redis-url to share them between instances");
            Locker::builder(MemoryStore::new(), "billing:")
        }
    };
    // By default, a run that hangs would block later periods on every instance for an hour. This
    // limit is three times the expected duration, plus 10 s for a slow Redis, so that a run that is
    // only slow still finishes.
    let expected = work.saturating_add(BATCH_OVERHEAD).saturating_mul(batches.get());
    let max_hold = expected.saturating_mul(3).saturating_add(Duration::from_secs(10)).min(LONGEST_MAX_HOLD);
    let settings = LockSettings::builder().max_hold(max_hold).build()?;
    let locker = locker.owner(instance).settings(settings).build()?;
    let terminated = signals::termination()?;
    // The job is tried again in each period, so an outage does not end the worker.
    if let Err(error) = locker.check().await {
        if error.allows_two_holders() {
            return Err(error.into());
        }
        eprintln!("starting anyway, although the lock store cannot be used yet: {error}");
    }

    let send = move |run| send_bills(run, every, batches.get(), work);
    tokio::spawn(locker.run_on_schedule("bills", Schedule::every(every)?, send));
    terminated.await;
    locker.drain(DRAIN_LIMIT).await;
    Ok(())
}
