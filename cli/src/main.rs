//! `locks`: shows the locks and scheduled jobs in Redis, and releases a lock by its token.
//!
//! `options` has the command line and the manual. Each command has a module of its name, and reads
//! through `redis`, which continues without a master that has failed.

#[cfg(not(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring")))]
compile_error!("enable the feature `tls-rustls-aws-lc` or `tls-rustls-ring`");

mod digest;
mod doctor;
mod empty;
mod escapes;
mod hint;
mod inspection;
mod job_keys;
mod job_record;
mod job_state;
mod jobs;
mod json;
mod kind;
mod length;
mod list;
mod location;
mod mark;
mod options;
mod output;
mod pasted;
mod places;
mod prefix;
mod progress;
mod redis;
mod release;
mod show;
mod spellings;
mod text;
mod tls;

use std::error::Error;

use self::location::Location;
use self::options::{Command, Options, refuse};
use self::prefix::Prefix;
use self::redis::Redis;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// How a command that has printed a result ends. An error is status 1, and an invalid argument is 2.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Complete = 0,
    LocksCannotWork = 1,
    Incomplete = 3,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // Returning instead would wait for the runtime's threads, and so for a DNS lookup that hangs.
    match run(Options::read()).await {
        Ok(status) => std::process::exit(status as i32),
        Err(error) => output::fail(tls::with_option_names(error)),
    }
}

async fn run(Options { redis_url, tls, prefix, command }: Options) -> Result<Status> {
    let prefix = || Prefix::required(prefix.as_deref());
    let redis = || {
        let prefix = prefix();
        let Some(url) = &redis_url else {
            refuse(
                "the URL of Redis is missing: set --redis-url or REDIS_URL to the service's URL, with its \
                 database, such as redis://:password@host:6379/0",
            )
        };
        let store = tls.store(url).unwrap_or_else(|error| refuse(&tls::with_option_names(error)));
        Redis::new(store, prefix, Location::of(url))
    };
    match command {
        Command::Doctor => Ok(doctor::doctor(&redis()?).await),
        Command::List { inspect, format } => list::list(&redis()?, &inspect, format).await,
        Command::Jobs { format } => jobs::jobs(&redis()?, format).await,
        Command::Hot { url } => inspection::hot(&url).await,
        Command::Show { key, format } => show::show(&redis()?, key.text, format).await,
        Command::Digest { key } => digest::digest(&prefix(), &key),
        Command::Release { key, token, consent } => {
            release::release(&redis()?, key.text, &token, consent).await
        }
    }
}
