//! A scheduled job that every instance of a service starts, and that runs on one of them in each period.
//!
//! Start it several times and kill some of the instances:
//! `REDIS_URL=redis://127.0.0.1/ cargo run --example worker -- --every 10s`

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]

#[path = "common/arguments.rs"]
mod arguments;

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, sleep};
use tower_redis_lock::{
    AcquireError, HeldLock, LockError, LockSettings, Locker, MemoryStore, OwnerLabel, RedisStore, lock_key,
};

/// How far the clocks of the instances may differ. An instance whose clock is behind asks for a
/// period later than the others, and must still find it finished.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

/// How long a run may continue after SIGTERM. Kubernetes kills the process after 30 s.
const DRAIN_LIMIT: Duration = Duration::from_secs(20);

/// Sends the bills of each period once.
#[derive(Parser)]
struct Options {
    /// URL of the Redis server that stores the locks; without it, this is the only instance
    #[arg(long, env = "REDIS_URL", hide_env_values = true)]
    redis_url: Option<String>,

    /// Name of this instance, for the logs of the others
    #[arg(long, env = "INSTANCE", default_value = "worker", value_parser = OwnerLabel::new)]
    instance: OwnerLabel,

    /// The period of the job
    #[arg(long, default_value = "10s", value_parser = period)]
    every: Duration,

    /// How long the work takes
    #[arg(long, default_value = "1s", value_parser = arguments::duration)]
    work: Duration,
}

/// A shorter period leaves no time to acquire and renew a lock.
const SHORTEST_PERIOD: Duration = Duration::from_millis(50);

fn period(text: &str) -> Result<Duration, String> {
    match arguments::duration(text).map_err(|error| error.to_string())? {
        period if period < SHORTEST_PERIOD => Err(format!("the period must be at least {SHORTEST_PERIOD:?}")),
        period => Ok(period),
    }
}

/// Redis can lose a lock, and a process can be killed after its work and before the lock is kept. If a second run costs
/// money, let the database decide: `UPDATE periods SET billed = true, fence = :fence WHERE period = :period AND
/// NOT billed AND fence < :fence`, in the transaction of the work.
async fn send_bills(held: HeldLock, period: u128, work: Duration) -> Result<(), LockError> {
    let fence = held.fencing_token().await?;
    println!("period {period}: started, with the fencing token {fence}");
    sleep(work).await;
    println!("period {period}: finished");
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    arguments::exit_code(run().await)
}

async fn run() -> Result<(), Box<dyn Error>> {
    // The log says why Redis cannot be used.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let Options { redis_url, instance, every, work } = arguments::parse();
    // After a crash, another instance repeats the run when the lock has expired. So the ttl is shorter than the period.
    // A fifth leaves time for that run, and the default of 30 s is long enough for any period.
    let ttl = (every / 5).min(Duration::from_secs(30));
    let settings = LockSettings::builder().ttl(ttl).build()?;
    let locker = match redis_url {
        Some(url) => Locker::builder(RedisStore::new(&url)?, "billing:"),
        None => Locker::builder(MemoryStore::new(), "billing:"),
    };
    let locker = locker.name("bills").owner(instance).settings(settings).build()?;
    // The job is tried again in each period, so a failed check does not end the worker.
    if let Err(error) = locker.check().await {
        eprintln!("the lock store cannot be used yet: {error}");
    }

    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let drain = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        locker.drain(DRAIN_LIMIT).await
    };
    tokio::select! {
        result = schedule(&locker, every, work) => result,
        _report = drain => Ok(()),
    }
}

async fn schedule(locker: &Locker, every: Duration, work: Duration) -> Result<(), Box<dyn Error>> {
    let running = lock_key!("bills", "running")?;
    // With several attempts in each period, this instance can repeat the job of one that was killed, if the lock expires before the
    // period ends.
    let mut ticks = interval(locker.settings().ttl() / 2);
    // The first period that was not run, as far as this instance knows.
    let mut next = None;
    loop {
        ticks.tick().await;
        // The scheduled period is a part of the key, so it does not matter when an instance tries.
        let period = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() / every.as_nanos();
        // A run took too long or failed, or Redis could not be used. If this must not happen, let each run also bill the earlier
        // periods that are still open in the database.
        for skipped in next.unwrap_or(period)..period {
            println!("period {skipped}: skipped, unless another instance has run it");
        }
        let key = lock_key!("bills", period)?;
        next = next.max(Some(period));
        let run =
            |_| locker.run_once(&key, every * 2 + CLOCK_DIFFERENCE, |held| send_bills(held, period, work));
        // The runs of all periods share this lock, so a slow run does not overlap with the next one.
        match locker.try_with_lock(&running, run).await {
            // Another instance works, on this period or on an earlier one.
            Ok(None) => {}
            // `None`: another instance has run it.
            Ok(Some(Ok(None | Some(Ok(()))))) => next = Some(period + 1),
            Ok(Some(Ok(Some(Err(error))))) => println!("period {period}: failed: {error}"),
            Ok(Some(Err(AcquireError::Lost(reason)))) | Err(LockError::Lost(reason)) => {
                println!("period {period}: stopped: {reason}");
            }
            Ok(Some(Err(error))) | Err(LockError::Acquire(error)) => {
                println!("period {period}: not now: {error}")
            }
            Err(error) => return Err(error.into()),
        }
    }
}
