//! `locks jobs`: one row for each scheduled job.

use futures_util::{StreamExt, TryStreamExt, stream};
use tower_redis_lock::{Holder, LockKey, Locker, RedisStore};

use crate::job_keys::{name_of, scan};
use crate::job_state::Job;
use crate::output::{errln, outln};
use crate::prefix::Prefix;
use crate::text::{ago, date, shown_key};
use crate::{AT_A_TIME, Result};

type Row = [String; 8];

const HEADER: [&str; 8] = ["JOB", "BY", "STATE", "TICK", "TRIES", "SINCE", "LAST SUCCESS", "HOLDER"];
/// A longer cell shifts only the rest of its own row.
const WIDEST: usize = 40;

pub(crate) async fn jobs(store: &RedisStore, prefix: &Prefix, locker: &Locker) -> Result<()> {
    let mut jobs: Vec<_> = scan(store, prefix).await?.into_iter().collect();
    // The few jobs with a name come first, before thousands of tenants.
    jobs.sort_by_key(|key| name_of(key.as_bytes()).is_none());
    let read = async |key: LockKey| -> Result<Row> { Ok(row(&key, &Job::read(locker, &key).await?)) };
    let mut rows: Vec<_> = stream::iter(jobs).map(read).buffered(AT_A_TIME).try_collect().await?;
    if rows.is_empty() {
        errln!("{}", prefix.qualify("No job was found. A job appears with its first run."));
        prefix.print_if_given();
    }
    rows.insert(0, HEADER.map(str::to_owned));
    print(&rows);
    Ok(())
}

fn row(key: &LockKey, job: &Job) -> Row {
    let (text, by) = name_of(key.as_bytes()).map_or((key.as_bytes(), "key"), |name| (name, "name"));
    let label = |holder: &Holder| holder.label().map_or_else(|| holder.to_string(), str::to_owned);
    [
        Some(shown_key(text)),
        Some(by.to_owned()),
        Some(job.state_text()),
        job.tick.map(date),
        job.tries.map(|tries| tries.to_string()),
        job.since.map(ago),
        job.success.map(date),
        job.holder.as_ref().map(label),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

fn print(rows: &[Row]) {
    let width = |column: usize| {
        rows.iter().map(|row| row[column].chars().count()).filter(|&width| width <= WIDEST).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..HEADER.len()).map(width).collect();
    for [cells @ .., last] in rows {
        let padded: Vec<_> =
            cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        outln!("{}  {last}", padded.join("  "));
    }
}
