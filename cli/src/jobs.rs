//! `locks jobs`: one row for each scheduled job.

use std::collections::BTreeMap;

use futures_util::{StreamExt, stream};
use serde::Serialize;
use tower_redis_lock::LockKey;

use crate::empty::name_source;
use crate::job_keys::{NAMED, job_named_by, name_of};
use crate::job_state::Job;
use crate::json::{self, JobFields, LockFields};
use crate::options::Format;
use crate::output::{errln, outln};
use crate::redis::{AT_A_TIME, Redis};
use crate::text::{UNREAD, shown_key};
use crate::{Result, Status};

type Row = [String; 8];

const HEADER: [&str; 8] = ["JOB", "BY", "STATE", "TICK", "TRIES", "SINCE", "LAST SUCCESS", "HOLDER"];
/// A longer cell shifts only the rest of its own row.
const WIDEST: usize = 40;

pub(crate) async fn jobs(redis: &Redis, format: Format) -> Result<Status> {
    let mut keys = redis.scan(NAMED, async |key| job_named_by(&key)).await?;
    // The few jobs with a name come first, before thousands of tenants.
    keys.sort_by_cached_key(|key| (name_of(key.as_bytes()).is_none(), key.clone()));
    keys.dedup();
    let read = async |key| (key, Job::read(redis, key).await);
    let jobs: Vec<_> = stream::iter(&keys).map(read).buffered(AT_A_TIME).collect().await;
    redis.check_replica().await;
    if format.json {
        print_json(redis, &jobs)?;
    } else {
        let rows = jobs.iter().map(|(key, job)| row(key, job));
        print_table(&Vec::from_iter([HEADER.map(str::to_owned)].into_iter().chain(rows)));
    }
    if jobs.is_empty() && redis.is_complete() {
        errln!("No job was found. A job appears with its first run.");
        name_source(redis);
    }
    redis.warn_of_failures();
    Ok(redis.status())
}

fn print_json(redis: &Redis, jobs: &[(&LockKey, Job)]) -> Result<()> {
    #[derive(Serialize)]
    struct Listed {
        #[serde(flatten)]
        lock: LockFields,
        #[serde(flatten)]
        job: JobFields,
    }
    let listed = |(key, job): &(&LockKey, Job)| Listed {
        lock: LockFields::new(redis, key, job.holder.as_ref()),
        job: JobFields::new(key, job),
    };
    json::print(redis, redis.status(), BTreeMap::from([("jobs", Vec::from_iter(jobs.iter().map(listed)))]))
}

fn row(key: &LockKey, job: &Job) -> Row {
    let (text, by) = name_of(key.as_bytes()).map_or((key.as_bytes(), "key"), |name| (name, "name"));
    let holder = match &job.holder {
        Some(holder) => Some(holder.label().map_or_else(|| holder.to_string(), str::to_owned)),
        None => job.is_holder_unread.then(|| UNREAD.to_owned()),
    };
    let [tick, tries, since, success] = job.record_texts();
    [Some(shown_key(text)), Some(by.to_owned()), Some(job.state_text()), tick, tries, since, success, holder]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

fn print_table(rows: &[Row]) {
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
