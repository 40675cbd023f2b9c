//! Shows the locks and scheduled jobs in Redis, and releases a lock by its token. For operators.
//!
//! ```sh
//! cargo run --example locks -- doctor                    # whether locks work on this server
//! cargo run --example locks -- list                      # all locks below the prefix
//! cargo run --example locks -- show order:42             # one lock, with its token
//! cargo run --example locks -- jobs                      # all scheduled jobs, with their state
//! cargo run --example locks -- show bills                # one job, by its name or its key
//! cargo run --example locks -- hot 127.0.0.1:3000        # or the whole URL of /debug/locks
//! cargo run --example locks -- digest order:42           # the key as logs and /debug/locks show it
//! cargo run --example locks -- release order:42 TOKEN --yes
//! ```
//!
//! `doctor` writes keys with random names. All other commands except `release --yes` are read-only.
//! `list` and `jobs` need the permission for `SCAN`, which the user of a service does not have: run
//! them as an administrator. With that permission, `doctor` also finds locks whose prefix has a
//! stray character.
//!
//! If the reader leaves early, as in `locks list | head`, a command still finishes and exits with its
//! usual status.

#![allow(missing_docs, reason = "a program, not a library")]
// All lines go through `output`. The package's lints already forbid `println!`.
#![warn(clippy::print_stderr)]

#[allow(clippy::print_stderr, dead_code, reason = "only other examples call the functions that print")]
#[path = "../common/arguments.rs"]
mod arguments;
mod digest;
mod doctor;
mod escapes;
mod hint;
mod inspection;
mod job_keys;
mod job_record;
mod job_state;
mod jobs;
mod length;
mod list;
mod output;
mod prefix;
mod release;
mod show;
mod spellings;
mod text;
#[path = "../common/tls.rs"]
mod tls;

use std::error::Error;
use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Parser, Subcommand};
use hyper::Uri;
use tower_redis_lock::{LockKey, LockSettings, Locker};

use self::escapes::readings;
use self::length::{TOO_LONG, is_too_long};
use self::prefix::Prefix;
use self::spellings::meant;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An operator also needs the answer of a slow server.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How many keys or jobs are read at a time. One after the other, each would cost a round trip.
const AT_A_TIME: usize = 128;

/// Show who holds which lock and how scheduled jobs have run, and release a lock by its token.
#[derive(Debug, Parser)]
#[command(name = "locks")]
struct Options {
    /// The Redis URL that the service uses
    #[arg(
        long,
        global = true,
        env = "REDIS_URL",
        hide_env_values = true,
        default_value = "redis://127.0.0.1/"
    )]
    redis_url: String,

    #[command(flatten)]
    tls: tls::Tls,

    /// Prefix of the service's lock keys; without it, "orders:" is assumed
    #[arg(long, global = true, env = "LOCK_PREFIX")]
    prefix: Option<String>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check the Redis server for configuration problems; exit with 1 if locks cannot work on it
    Doctor,
    /// List the locks whose keys start with the prefix, longest held first
    List {
        /// Also show how long locks have been held, using an instance's debug page, such as
        /// 10.0.0.7:3000/debug/locks
        #[arg(long, value_name = "URL", value_parser = inspection::url)]
        inspect: Vec<Uri>,
    },
    /// List the scheduled jobs, each with its state, the instance that runs it, and its last success
    ///
    /// STATE describes the newest try: running, succeeded, failed, stopped (by a shutdown or the loss
    /// of its lock) or crashed (killed or aborted). A killed run counts as running until its locks have
    /// expired. "held" means that the job's key is held although no try is running: either by a
    /// manual run, or briefly before or after a try.
    ///
    /// SINCE is when that try began or ended. BY shows whether a name or a key identifies the job.
    /// LAST SUCCESS is the scheduled time of the latest successful run. Times are UTC.
    ///
    /// A job appears with its first run, and stays listed for over a week after it is removed from
    /// the service.
    Jobs,
    /// Show the most contended keys of an instance in the last 5 to 10 minutes
    Hot {
        /// The debug page of the instance, such as 10.0.0.7:3000/debug/locks, or only its host and port
        #[arg(value_parser = inspection::url)]
        url: Uri,
    },
    /// Show one lock and its token, or one scheduled job
    Show {
        /// A job name, or a lock key as shown by `locks list` or redis-cli (`:` may replace `%3A`); at
        /// most 256 bytes. Put it in single quotes
        #[arg(value_parser = OsStringValueParser::new().try_map(lock_key))]
        key: LockKey,
    },
    /// Print the digest (hash) that identifies a key in logs and in /debug/locks
    Digest {
        #[arg(value_parser = OsStringValueParser::new().try_map(lock_key))]
        key: LockKey,
    },
    /// Force the release of a lock if the given token holds it; the holder's work may still be running
    Release {
        #[arg(value_parser = OsStringValueParser::new().try_map(lock_key))]
        key: LockKey,
        /// The token that identifies the lock's current holder; copy all of it from `locks show`
        token: String,
        /// Confirm the release; without this option, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
}

/// A key need not be UTF-8.
fn lock_key(text: OsString) -> std::result::Result<LockKey, String> {
    let text = LockKey::exact(text.as_encoded_bytes())
        .map_err(|error| if text.is_empty() { error.to_string() } else { TOO_LONG.to_owned() })?;
    // Escapes can make the text of a short key too long. `meant` refuses it if it names no lock.
    if readings(&text).iter().all(is_too_long) { Err(TOO_LONG.to_owned()) } else { Ok(text) }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    if let Err(error) = run(arguments::parse()).await {
        output::fail(error);
    }
}

async fn run(options: Options) -> Result<()> {
    let Options { redis_url, tls, prefix, command } = options;
    let store = tls.store(&redis_url)?;
    let prefix = Prefix::new(prefix);
    let settings = LockSettings::builder().command_timeout(TIMEOUT).build()?;
    // The service decides the prefix. `doctor` reports a stray character in it.
    let locker = Locker::builder(store.clone(), &*prefix).allow_any_prefix().settings(settings).build()?;
    match command {
        Command::Doctor => doctor::doctor(&store, &prefix).await,
        Command::Jobs => jobs::jobs(&store, &prefix, &locker).await,
        Command::List { inspect } => list::list(&store, &prefix, inspect, &locker).await,
        Command::Hot { url } => inspection::hot(url).await,
        Command::Show { key } => show::show(&prefix, &locker, key).await,
        Command::Digest { key } => {
            digest::digest(&locker, &prefix, &key);
            Ok(())
        }
        Command::Release { key, token, yes } => {
            release::release(&locker, &prefix, &meant(&locker, &prefix, key).await?, &token, yes).await
        }
    }
}
