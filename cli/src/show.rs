//! `locks show`: one lock or one scheduled job.

use tower_redis_lock::{LockKey, Locker};

use crate::Result;
use crate::escapes::readings;
use crate::job_keys::{keys_of_name, name_of};
use crate::job_state::Job;
use crate::output::{errln, outln};
use crate::prefix::Prefix;
use crate::spellings::{explain_free, has_record, meant};
use crate::text::{ago, date, key_text, shown, time_left};

pub(crate) async fn show(prefix: &Prefix, locker: &Locker, given: LockKey) -> Result<()> {
    let key = meant(locker, prefix, given.clone()).await?;
    let mut holder = locker.holder(&key).await?;
    let is_job = (holder.is_some() && name_of(key.as_bytes()).is_some()) || has_record(locker, &key).await?;
    if is_job || holder.is_some() {
        for named in readings(&given).iter().flat_map(keys_of_name) {
            if named != key && has_record(locker, &named).await? {
                errln!("A job has this name too. Its key is {}.", key_text(&named));
            }
        }
    }
    let job = if is_job { Some(Job::read(locker, &key).await?) } else { None };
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
