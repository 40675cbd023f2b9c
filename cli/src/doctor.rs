//! `locks doctor`: whether locks work on a server.

use tokio::time::timeout;
use tower_redis_lock::RedisStore;

use crate::Status;
use crate::output::outln;
use crate::redis::{Redis, TIMEOUT};
use crate::tls::with_option_names;

pub(crate) async fn doctor(redis: &Redis) -> Status {
    let (store, prefix) = (&redis.store, &*redis.prefix);
    let diagnosis = store.diagnose(prefix).await;
    outln!("{}", with_option_names(&diagnosis));
    // The search reads all keys of the database. It is optional, so it may fail or take too long.
    if diagnosis.error().is_none()
        && let Ok(Some(stray)) = timeout(TIMEOUT, stray_prefix(store, prefix)).await
    {
        outln!("{:16}an instance holds a lock with the prefix {stray:?}", "prefix");
        outln!("{:16}-> It does not exclude instances with {prefix:?}: correct its prefix.", "");
    }
    if diagnosis.error().is_some() { Status::LocksCannotWork } else { Status::Complete }
}

/// The beginning of a stored key that has the prefix with a stray newline, space or quote.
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
