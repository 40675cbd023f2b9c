//! `locks list`: all locks below the prefix, and none of the other keys there.

use std::collections::HashMap;

use futures_util::{StreamExt, stream};
use hyper::Uri;
use tower_redis_lock::store::{LockStore, OwnerToken, StoreErrorKind};
use tower_redis_lock::{Holder, LockKey, Locker, RedisStore};

use crate::inspection::{TOKEN_SHOWN, ages_at};
use crate::job_keys::is_mark_or_record;
use crate::length::is_too_long;
use crate::output::{errln, outln};
use crate::prefix::Prefix;
use crate::text::{key_text, seconds, shown, time_left};
use crate::{AT_A_TIME, Result, TIMEOUT};

pub(crate) async fn list(
    store: &RedisStore,
    prefix: &Prefix,
    inspect: Vec<Uri>,
    locker: &Locker,
) -> Result<()> {
    let mut ages = HashMap::new();
    for url in inspect {
        ages.extend(ages_at(url).await?);
    }
    let mut keys = store.scan(prefix).await?;
    keys.retain(|stored| !is_mark_or_record(&stored.as_bytes()[prefix.len()..]));
    let read = async |stored: LockKey| (store.holder(&stored, TIMEOUT).await, stored);
    let mut holders = stream::iter(keys).map(read).buffer_unordered(AT_A_TIME);
    let mut rows = Vec::new();
    while let Some((holder, stored)) = holders.next().await {
        let holder = match holder {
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
            // Logs show a digest of the whole key. It is unknown if the key was shortened or is an
            // additional place of a limit.
            None if !is_too_long(&key) && !key.as_bytes().starts_with(b"place:") => {
                (locker.shown_key(&key), None)
            }
            None => ("-".to_owned(), None),
        };
        rows.push((age, digest, key_text(&key), holder));
    }
    rows.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| a.2.cmp(&b.2)));
    outln!("{:16}  {:>9}  {:>9}  {:32}  HOLDER", "DIGEST", "TIME LEFT", "HELD FOR", "KEY");
    if rows.is_empty() {
        errln!("{}", prefix.qualify("No lock was found."));
        prefix.print_if_given();
    }
    for (age, digest, key, holder) in rows {
        let held_for = age.map_or_else(|| "-".to_owned(), seconds);
        outln!("{digest:16}  {:>9}  {held_for:>9}  {key:32}  {holder}", time_left(&holder));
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
    // With a prefix that is shorter than the service's, the keys of jobs begin further right. Another
    // program can have such a name too, but its token does not begin with 32 hexadecimal digits.
    let is_of_job = stored.match_indices("job::").any(|(at, _)| is_mark_or_record(&stored.as_bytes()[at..]))
        && value.get(..32).is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    !is_queue && !is_data && !is_of_job
}
