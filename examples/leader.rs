//! A worker that runs on one instance at a time. The other instances stand by.
//!
//! Start it several times, and end or kill the one that leads:
//! `cargo run --example leader -- --redis-url redis://127.0.0.1/ --ttl 2s`

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

#[path = "common/arguments.rs"]
mod arguments;

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tower_redis_lock::{
    Leadership, LockError, LockSettings, Locker, MemoryStore, OwnerLabel, RedisStore, TermEnd, lock_key,
};

/// Elects one leader among its instances. Prints `leading` when this instance becomes the leader,
/// and `stopped` when it stops leading.
#[derive(Parser)]
struct Options {
    /// URL of the Redis server that stores the lock; without it, the lock is stored in memory
    #[arg(long, env = "REDIS_URL", hide_env_values = true)]
    redis_url: Option<String>,

    /// Time until another instance takes over from a leader that was killed
    #[arg(long, env = "LOCK_TTL", default_value = "10s", value_parser = arguments::duration)]
    ttl: Duration,

    /// Name of this instance, shown as the lock holder in other instances' logs
    #[arg(long, env = "INSTANCE", default_value = "leader", value_parser = OwnerLabel::new)]
    instance: OwnerLabel,

    /// Print `working` at each step of the work
    #[arg(long)]
    verbose: bool,

    /// Address on which to serve /metrics
    #[cfg(feature = "prometheus")]
    #[arg(long, value_parser = arguments::address)]
    listen: Option<std::net::SocketAddr>,
}

/// Short, so that the printed times show when one leader stops and the next one starts.
const STEP: Duration = Duration::from_millis(20);

/// **If your work calls another service, give each call a timeout. Nothing else stops or reports a
/// leader that hangs.** A call that timed out may still take effect. The recipe in `guide/jobs.md`
/// has such a timeout.
async fn work(leader: Leadership, verbose: bool) -> Result<TermEnd, LockError> {
    // Give this number to the database, so that it can refuse the late writes of a former leader.
    let fencing_token = leader.held().fencing_token().await?;
    let mut term = None;
    loop {
        let at_us = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        // Check after reading the clock, because the process can be paused in between.
        if leader.held().is_held() {
            let term = term.get_or_insert_with(|| Term::start(fencing_token, at_us));
            term.at_us = at_us;
            if verbose {
                term.print("working");
            }
        }
        tokio::select! {
            () = sleep(STEP) => {}
            () = leader.shutting_down() => return Ok(leader.stand_by()),
        }
    }
}

/// Prints `stopped` when it is dropped. After a loss, the work runs no other code.
struct Term {
    fencing_token: u64,
    /// The time of the last step.
    at_us: u128,
}

impl Term {
    fn start(fencing_token: u64, at_us: u128) -> Self {
        let term = Self { fencing_token, at_us };
        term.print("leading");
        term
    }

    fn print(&self, event: &str) {
        println!("{event} fencing_token={} at_us={}", self.fencing_token, self.at_us);
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        self.print("stopped");
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    arguments::exit_code(run().await)
}

async fn run() -> Result<(), Box<dyn Error>> {
    // The log says why Redis cannot be used, and why a lock was lost.
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(arguments::log_has_colours()).init();
    let options: Options = arguments::parse();
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);

    #[cfg(feature = "prometheus")]
    if let Some(address) = options.listen {
        let metrics = tower_redis_lock::telemetry::prometheus::install()?;
        let app = axum::Router::new().route_service("/metrics", metrics);
        tokio::spawn(axum::serve(tokio::net::TcpListener::bind(address).await?, app).into_future());
    }

    let locker = match &options.redis_url {
        Some(url) => Locker::builder(RedisStore::new(url)?, "relay:"),
        None => {
            eprintln!("using an in-memory lock; set --redis-url to share it between instances");
            Locker::builder(MemoryStore::new(), "relay:")
        }
    };
    let settings = LockSettings::builder().ttl(options.ttl).build()?;
    let locker = locker.name("relay").owner(options.instance).settings(settings).build()?;
    // The instance stands by until Redis is back, so an outage does not end it.
    if let Err(error) = locker.check().await {
        if error.allows_two_holders() {
            return Err(error.into());
        }
        eprintln!("starting anyway, although the lock store cannot be used yet: {error}");
    }

    tokio::spawn(locker.run_as_leader(&lock_key!("leader")?, move |leader| work(leader, options.verbose)));
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    // Asks the work to return, and waits until the lock is released. The work needs one step.
    locker.drain(Duration::from_secs(5)).await;
    Ok(())
}
