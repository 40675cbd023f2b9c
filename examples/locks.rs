//! Shows who holds which lock in Redis, and releases a lock by its token. For operators.
//!
//! ```sh
//! cargo run --example locks -- doctor                    # whether locks work on this server
//! cargo run --example locks -- list                      # all locks below the prefix
//! cargo run --example locks -- show order:42             # one lock, with its token
//! cargo run --example locks -- hot http://127.0.0.1:3000/debug/locks
//! cargo run --example locks -- digest order:42           # the key as logs and /debug/locks show it
//! cargo run --example locks -- release order:42 TOKEN --yes
//! ```
//!
//! `doctor` writes keys with random names. All else but `release --yes` only reads.
//! `list` needs the permission for `SCAN`, which the user of a service does not have: run it as an
//! administrator. With that permission, `doctor` also finds locks whose prefix has a stray character.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]

#[path = "common/arguments.rs"]
mod arguments;
#[path = "common/spellings.rs"]
mod spellings;
#[path = "common/tls.rs"]
mod tls;

use std::collections::HashMap;
use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use http_body_util::{BodyExt, Empty};
use hyper::Uri;
use hyper::body::Bytes;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::time::timeout;
use tower_redis_lock::store::{LockStore, OwnerToken, Release, StoreErrorKind};
use tower_redis_lock::{Holder, LockKey, LockSettings, Locker, RedisStore};

use self::spellings::{meant, without};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// An operator also needs the answer of a slow server.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Show who holds which lock, and release a lock by its token.
#[derive(Debug, Parser)]
#[command(name = "locks")]
struct Options {
    /// The Redis URL, as in the service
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

    /// Prefix of all keys of the service
    #[arg(long, global = true, env = "LOCK_PREFIX", default_value = "orders:")]
    prefix: String,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Report whether locks work on this server, and what works less well; exit with 1 if they cannot
    Doctor,
    /// List the locks below the prefix, the longest held first
    List {
        /// The debug page of an instance, such as http://10.0.0.7:3000/debug/locks; adds how long locks are held
        #[arg(long, value_name = "URL")]
        inspect: Vec<Uri>,
    },
    /// Show the most contended keys of an instance in the last 5 to 10 minutes
    Hot {
        /// The debug page of the instance
        url: Uri,
    },
    /// Show one lock and its token
    Show {
        /// The key, as `list` shows it or without its escapes: up to 256 bytes
        #[arg(value_parser = lock_key)]
        key: LockKey,
    },
    /// Show a key as logs and /debug/locks do
    Digest {
        #[arg(value_parser = lock_key)]
        key: LockKey,
    },
    /// Release a lock that is held under this token; its handler may still be running
    Release {
        #[arg(value_parser = lock_key)]
        key: LockKey,
        /// The whole token, as `show` prints it
        token: String,
        /// Release the lock; without this option, nothing is changed
        #[arg(long)]
        yes: bool,
    },
}

fn lock_key(text: &str) -> std::result::Result<LockKey, String> {
    // It would be shortened once more.
    if text.len() > 256 {
        return Err("a shortened key cannot be given: use redis-cli, with the prefix".to_owned());
    }
    LockKey::new(text).map_err(|error| error.to_string())
}

/// A key or token as it is given to the other commands, without control characters, which could confuse a terminal.
fn shown(text: &[u8]) -> String {
    let escaped = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    String::from_utf8_lossy(text).chars().map(escaped).collect()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    arguments::exit_code(run(arguments::parse()).await)
}

async fn run(options: Options) -> Result<()> {
    let Options { redis_url, tls, mut prefix, command } = options;
    let store = tls.store(&redis_url)?;
    if prefix.ends_with(|last: char| last.is_ascii_alphanumeric()) {
        prefix.push(':'); // as `Locker` does
    }
    let settings = LockSettings::builder().command_timeout(TIMEOUT).build()?;
    let locker = Locker::builder(store.clone(), &prefix).settings(settings).build()?;
    match command {
        Command::Doctor => {
            let diagnosis = store.diagnose(&prefix).await;
            println!("{diagnosis}");
            // The search reads all keys of the database. It is optional, so it may fail or take too long.
            if diagnosis.error().is_none()
                && let Ok(Some(stray)) = timeout(TIMEOUT, stray_prefix(&store, &prefix)).await
            {
                println!("{:16}an instance holds a lock with the prefix {stray:?}", "prefix");
                println!("{:16}-> It does not exclude instances with {prefix:?}: correct its prefix.", "");
            }
            std::process::exit(diagnosis.error().is_some().into())
        }
        Command::List { inspect } => list(&store, &prefix, inspect, &locker).await,
        Command::Hot { url } => hot(url).await,
        Command::Show { key } => show(&locker, &prefix, &meant(&locker, &prefix, key).await?).await,
        Command::Digest { key } => {
            if let Some(rest) = without(&prefix, &key) {
                eprintln!(
                    "{key} starts with the prefix. The digest of {rest} is {}",
                    locker.shown_key(&rest)
                );
            }
            if key.to_string().matches(':').count() > 1 {
                eprintln!("If a part of the key contains a colon, write it as %3A, or use `locks show`.");
            }
            println!("{}", locker.shown_key(&key));
            Ok(())
        }
        Command::Release { key, token, yes } => {
            release(&locker, &prefix, &meant(&locker, &prefix, key).await?, &token, yes).await
        }
    }
}

/// The beginning of a stored key that has the prefix with a line end, a blank or a quote beside it.
async fn stray_prefix(store: &RedisStore, prefix: &str) -> Option<String> {
    let name = prefix.trim_end_matches(':');
    if name.is_empty() {
        return None;
    }
    for before in ["", " ", "\"", "'", "\u{feff}"] {
        for stored in store.scan(&format!("{before}{name}")).await.ok()? {
            let stored = String::from_utf8_lossy(stored.as_bytes());
            let rest = stored.get(before.len() + name.len()..)?.trim_start_matches(':');
            let key = rest.trim_start_matches(|c: char| c.is_whitespace() || before.contains(c));
            if !before.is_empty() || key != rest {
                return Some(stored[..stored.len() - key.len()].to_owned());
            }
        }
    }
    None
}

fn name_prefix(prefix: &str) {
    eprintln!("The prefix is {prefix:?}. If the service has another one, set --prefix or LOCK_PREFIX.");
}

async fn list(store: &RedisStore, prefix: &str, inspect: Vec<Uri>, locker: &Locker) -> Result<()> {
    let mut ages = HashMap::new();
    for url in inspect {
        ages.extend(ages_at(url).await?);
    }
    let mut rows = Vec::new();
    for stored in store.scan(prefix).await? {
        let holder = match store.holder(&stored, TIMEOUT).await {
            Err(error) if error.kind() == StoreErrorKind::WrongType => None,
            holder => holder?,
        };
        // Otherwise, it was released or is not a lock.
        let (Some(holder), Ok(key)) = (holder, LockKey::exact(&stored.as_bytes()[prefix.len()..])) else {
            continue;
        };
        if !is_lock(&shown(stored.as_bytes()), &holder) {
            continue;
        }
        let inspected = holder.token().and_then(|token| ages.get(token.as_str().get(..TOKEN_SHOWN)?));
        let (digest, age) = match inspected {
            Some((digest, age)) => (digest.clone(), Some(*age)),
            // Logs show a digest of the whole key. It is unknown if the key was shortened or is a further place of a limit.
            None if key.as_bytes().len() <= 256 && !key.as_bytes().starts_with(b"place:") => {
                (locker.shown_key(&key), None)
            }
            None => ("-".to_owned(), None),
        };
        rows.push((age, digest, shown(&stored.as_bytes()[prefix.len()..]), holder));
    }
    rows.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| a.2.cmp(&b.2)));
    println!("{:16}  {:>9}  {:>9}  {:32}  HOLDER", "DIGEST", "TIME LEFT", "HELD FOR", "KEY");
    if rows.is_empty() {
        eprintln!("No lock was found.");
        name_prefix(prefix);
    }
    for (age, digest, key, holder) in rows {
        let held_for = age.map_or_else(|| "-".to_owned(), seconds);
        println!("{digest:16}  {:>9}  {held_for:>9}  {key:32}  {holder}", time_left(&holder));
    }
    Ok(())
}

/// Queues, fencing counters and the cache of `orders` are strings too. The name alone does not
/// decide, because an application may lock a key such as `queue:mail`.
fn is_lock(stored: &str, holder: &Holder) -> bool {
    // A value that is too long for a token can be a long queue.
    let Some(value) = holder.token().map(OwnerToken::as_str) else { return !stored.contains("queue:") };
    // A queue begins with the number of its format.
    let is_queue = stored.contains("queue:") && value.starts_with("2 ");
    let is_data =
        (stored.starts_with("fence:") || stored.contains("cache:catalog:")) && value.parse::<u64>().is_ok();
    !is_queue && !is_data
}

/// How many digits of a token an instance shows.
const TOKEN_SHOWN: usize = 8;

/// The digest of each lock of an instance, and how long it is held, by the beginning of its token.
async fn ages_at(url: Uri) -> Result<HashMap<String, (String, Duration)>> {
    let page = inspection(url).await?;
    let age = |lock: &Value| {
        let token = lock["token"].as_str()?.get(..TOKEN_SHOWN)?;
        let held_for = Duration::from_millis(lock["held_ms"].as_u64()?);
        Some((token.to_owned(), (shown(lock["key"].as_str()?.as_bytes()), held_for)))
    };
    Ok(page["held"].as_array().into_iter().flatten().filter_map(age).collect())
}

async fn hot(url: Uri) -> Result<()> {
    println!("{:>6}  {:16}  LOCK", "COUNT", "DIGEST");
    for (lock, keys) in inspection(url).await?["hot_keys"].as_object().into_iter().flatten() {
        for hot in keys.as_array().into_iter().flatten() {
            let (count, key) = (hot["count"].as_u64(), hot["key"].as_str().unwrap_or_default());
            let (key, lock) = (shown(key.as_bytes()), shown(lock.as_bytes()));
            println!("{:>6}  {key:16}  {lock}", count.unwrap_or_default());
        }
    }
    Ok(())
}

/// The page of an `InspectService`.
async fn inspection(url: Uri) -> Result<Value> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let response = client.get(url.clone()).await?;
    if !response.status().is_success() {
        // The URL may contain a password, before its host or in its query.
        let host = url.authority().and_then(|authority| authority.as_str().rsplit('@').next());
        return Err(
            format!("{}{} answers {}", host.unwrap_or_default(), url.path(), response.status()).into()
        );
    }
    Ok(serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?)
}

async fn show(locker: &Locker, prefix: &str, key: &LockKey) -> Result<()> {
    let Some(holder) = locker.holder(key).await? else {
        println!("{key} is free");
        name_prefix(prefix);
        return Ok(());
    };
    println!("key        {key}");
    println!("digest     {}", locker.shown_key(key));
    println!("holder     {holder}");
    println!("time left  {}", time_left(&holder));
    match holder.token() {
        Some(token) => println!("token      {}", shown(token.as_str().as_bytes())),
        None => println!("token      unknown: the value is not a lock"),
    }
    Ok(())
}

async fn release(locker: &Locker, prefix: &str, key: &LockKey, token: &str, yes: bool) -> Result<()> {
    let holder = locker.holder(key).await?;
    match holder.as_ref().and_then(Holder::token) {
        Some(held) if is_beginning(token, held) => {
            return Err(format!(
                "this is only the beginning of the token: `locks show {key}` prints all of it"
            )
            .into());
        }
        None if holder.is_none() => name_prefix(prefix),
        _ => {}
    }
    let token = OwnerToken::stored(token).ok_or("a token has 1 to 128 bytes")?;
    if !yes {
        let held = holder.is_some_and(|holder| holder.token() == Some(&token));
        println!(
            "{key} is {}held under this token. Nothing was changed: add --yes",
            if held { "" } else { "not " }
        );
        return Ok(());
    }
    match locker.force_release(key, &token).await? {
        Release::Released => println!("{key} is released. Its handler may still be running"),
        Release::Missing => println!("{key} was free already"),
        _ => {
            return Err(format!(
                "{key} is held under another token, and stays held: `locks show {key}` prints it"
            )
            .into());
        }
    }
    Ok(())
}

/// Whether `given` was copied from `list` or a log, which show too little to release a lock.
fn is_beginning(given: &str, held: &OwnerToken) -> bool {
    let beginning = given.trim_start_matches("(finished) ").split('…').next().unwrap_or_default();
    let beginning = beginning.trim_matches(['"', '.']);
    given != held.as_str() && !beginning.is_empty() && held.as_str().starts_with(beginning)
}

fn time_left(holder: &Holder) -> String {
    holder.remaining().map_or_else(|| "no expiry".to_owned(), seconds)
}

fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}
