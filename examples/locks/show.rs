//! `locks show`: one lock or one scheduled job.

use tokio::time::timeout;
use tower_redis_lock::{LockKey, Locker, RedisStore};

use crate::escapes::readings;
use crate::job_keys::{keys_of_name, name_of, scan};
use crate::job_state::Job;
use crate::output::{errln, outln};
use crate::prefix::Prefix;
use crate::spellings::{explain_free, has_record, meant, name_other_spelling};
use crate::text::{ago, date, key_text, shown, time_left};
use crate::{Result, TIMEOUT};

pub(crate) async fn show(store: &RedisStore, prefix: &Prefix, locker: &Locker, given: LockKey) -> Result<()> {
    let mut key = meant(locker, prefix, given.clone()).await?;
    let mut holder = locker.holder(&key).await?;
    let mut marks = marks_of(store, prefix, &key).await;
    let mut is_job = !marks.is_empty()
        || (holder.is_some() && name_of(key.as_bytes()).is_some())
        || has_record(locker, &key).await?;
    for named in readings(&given).iter().flat_map(keys_of_name) {
        if is_job || holder.is_some() {
            if named != key && has_record(locker, &named).await? {
                errln!("A job has this name too. Its key is {}.", key_text(&named));
            }
        } else if !given.as_bytes().contains(&b':') {
            // Between its runs, a job of version 0.1.3 has only marks. The search for them reads all
            // keys of the database, so a text that looks like an ordinary key does not start it.
            marks = marks_of(store, prefix, &named).await;
            if !marks.is_empty() {
                name_other_spelling(prefix, &given, &named);
                (key, is_job) = (named, true);
            }
        }
    }
    let job = if is_job { Some(Job::read(locker, &key, &marks).await?) } else { None };
    if let Some(job) = &job {
        holder.clone_from(&job.holder);
    } else if holder.is_none() {
        outln!("{}", prefix.qualify(&format!("{} is free", key_text(&key))));
        explain_free(locker, prefix, &key).await;
        return Ok(());
    }

    outln!("key        {}", key_text(&key));
    outln!("digest     {}", locker.shown_key(&key));
    match &holder {
        Some(holder) => outln!("holder     {holder}\ntime left  {}", time_left(holder)),
        None => outln!("holder     none"),
    }
    if let Some(job) = &job {
        print_job(job);
    }
    match holder.as_ref().map(|holder| holder.token()) {
        Some(Some(token)) => outln!("token      {}", shown(token.as_str().as_bytes())),
        Some(None) => outln!("token      unknown: the value is not a lock"),
        None => {}
    }
    Ok(())
}

fn print_job(job: &Job) {
    for (name, value) in [
        ("job state", Some(job.state_text())),
        ("tick", job.tick.map(date)),
        ("tries", job.tries.map(|tries| tries.to_string())),
        ("since", job.since.map(ago)),
        ("succeeded", Some(job.success.map_or_else(|| "-".to_owned(), date))),
    ] {
        if let Some(value) = value {
            outln!("{name:9}  {value}");
        }
    }
}

/// The ticks of the marks of a job with a name. Only the runs of version 0.1.3 need them, and the user
/// of a service may not send `SCAN`. So the search may fail or take too long.
async fn marks_of(store: &RedisStore, prefix: &str, key: &LockKey) -> Vec<u64> {
    let (Some(_), Ok(text)) = (name_of(key.as_bytes()), str::from_utf8(key.as_bytes())) else {
        return Vec::new();
    };
    match timeout(TIMEOUT, scan(store, prefix, &format!("{text}:"))).await {
        Ok(Ok(mut jobs)) => jobs.remove(key).unwrap_or_default(),
        _ => Vec::new(),
    }
}
