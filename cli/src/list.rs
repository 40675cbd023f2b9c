//! `locks list`: all locks below the prefix, and none of the library's other keys there.

use std::cmp::Reverse;

use serde::Serialize;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::{Holder, LockKey};

use crate::digest::Digest;
use crate::empty::name_source;
use crate::inspection::{Ages, Inspected};
use crate::job_keys::{is_mark_or_record, job_key_in};
use crate::json::{self, LockFields, millis};
use crate::kind::{Kind, begins_as_a_token};
use crate::options::Format;
use crate::output::{errln, outln};
use crate::redis::Redis;
use crate::text::{UNREAD, key_text, seconds, time_left};
use crate::{Result, Status};

struct Row<'a> {
    key: LockKey,
    /// `None` if the key could not be read.
    holder: Option<Holder>,
    digest: Digest,
    inspected: Option<&'a Inspected>,
}

impl Row<'_> {
    /// The text that logs have instead of the key.
    fn logged(&self) -> String {
        self.inspected.map_or_else(|| self.digest.to_string(), |lock| lock.logged.clone())
    }
}

pub(crate) async fn list(redis: &Redis, instances: &[String], format: Format) -> Result<Status> {
    let read = async |key: LockKey| {
        if is_mark_or_record(key.as_bytes()) {
            return None;
        }
        let holder = match redis.string(&key).await {
            Ok(Some(holder)) => Some(holder),
            // The lock was released, or the key is not a lock.
            Ok(None) => return None,
            Err(_) => None,
        };
        is_lock(&String::from_utf8_lossy_owned(redis.prefix.stored(&key)), holder.as_ref())
            .then_some((key, holder))
    };
    let (locks, ages) = tokio::join!(redis.scan("", read), Ages::ask(instances));
    let row = |(key, holder): (LockKey, Option<Holder>)| {
        let digest = Digest::of(redis, &key);
        let inspected = holder.as_ref().and_then(|holder| ages.of(holder.token()?, &digest));
        Row { key, holder, digest, inspected }
    };
    let mut rows: Vec<_> = locks?.into_iter().map(row).collect();
    redis.check_replica().await;
    rows.sort_by_cached_key(|row| (Reverse(row.inspected.map(|lock| lock.held_for)), row.key.clone()));

    if format.json {
        print_json(redis, &rows, &ages)?;
    } else {
        print_table(redis, &rows, &ages);
    }
    // After the rows, where a long list does not hide them.
    if rows.is_empty() && redis.is_complete() {
        errln!("No lock was found.");
        name_source(redis);
    }
    ages.warn_of_gaps();
    redis.warn_of_failures();
    Ok(redis.status())
}

fn print_table(redis: &Redis, rows: &[Row<'_>], ages: &Ages) {
    // The first column has room for the number of a place, if any row needs it.
    let widths = rows.iter().map(|row| row.logged().len()).filter(|width| *width <= Digest::LONGEST);
    let width = widths.fold(16, usize::max);
    outln!("{:width$}  {:>9}  {:>9}  {:32}  HOLDER", "DIGEST", "TIME LEFT", "HELD FOR", "KEY");
    for row @ Row { key, holder, inspected, .. } in rows {
        let held_for = match inspected {
            Some(lock) => seconds(lock.held_for),
            None if holder.is_none() || !ages.incomplete.is_empty() => UNREAD.to_owned(),
            None => "-".to_owned(),
        };
        let [left, holder] = match holder {
            Some(holder) if Kind::of(redis, key, holder) == Kind::Foreign => {
                [time_left(holder), format!("(foreign) {holder}")]
            }
            // The text of a finished holder begins with its kind already.
            Some(holder) => [time_left(holder), holder.to_string()],
            None => [UNREAD; 2].map(str::to_owned),
        };
        outln!("{:width$}  {left:>9}  {held_for:>9}  {:32}  {holder}", row.logged(), key_text(key));
    }
}

fn print_json(redis: &Redis, rows: &[Row<'_>], ages: &Ages) -> Result<()> {
    #[derive(Serialize)]
    struct List<'a> {
        failed_instances: &'a [String],
        locks: Vec<Listed>,
    }
    #[derive(Serialize)]
    struct Listed {
        #[serde(flatten)]
        lock: LockFields,
        held_ms: Option<i128>,
    }
    let listed = |row: &Row<'_>| Listed {
        lock: LockFields::new(redis, &row.key, row.holder.as_ref()),
        held_ms: row.inspected.map(|lock| millis(lock.held_for)),
    };
    let list = List { failed_instances: &ages.incomplete, locks: rows.iter().map(listed).collect() };
    json::print(redis, redis.status(), list)
}

/// Queues and fencing counters are strings too. If the value is known, the name alone does not
/// decide, because an application may lock a key such as `queue:mail`.
fn is_lock(stored: &str, holder: Option<&Holder>) -> bool {
    // A value that is too long for a token can be a long queue.
    let value = holder.and_then(Holder::token).map(OwnerToken::as_str);
    // A queue begins with the number of its format.
    let is_queue = stored.contains("queue:") && value.is_none_or(|value| value.starts_with("2 "));
    let is_counter = stored.starts_with("fence:") && value.is_none_or(|value| value.parse::<u64>().is_ok());
    let is_of_job = job_key_in(stored.as_bytes()).is_some() && value.is_none_or(begins_as_a_token);
    !is_queue && !is_counter && !is_of_job
}
