//! `locks show`: one lock or one scheduled job.

use serde::Serialize;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::{Holder, LockKey};

use crate::digest::Digest;
use crate::empty::{explain_free, name_source, print_no_lock};
use crate::escapes::readings;
use crate::job_keys::{keys_of_name, name_of};
use crate::job_state::Job;
use crate::json::{self, JobFields, LockFields};
use crate::kind::Kind;
use crate::options::Format;
use crate::output::{errln, outln};
use crate::places::has_record;
use crate::redis::{Redis, is_down, is_other_type};
use crate::spellings::{Meant, meant};
use crate::text::{NO_TOKEN, UNREAD, key_text, shown, time_left};
use crate::{Result, Status};

#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    lock: LockFields,
    held: Option<bool>,
    token: Option<&'a str>,
    job: Option<JobFields>,
}

pub(crate) async fn show(redis: &Redis, given: LockKey, format: Format) -> Result<Status> {
    let meant = meant(redis, &given).await?;
    redis.check_replica().await;
    let key = match meant {
        Meant::Key(found) => {
            found.name_other_places(redis, found.first());
            found.first().clone()
        }
        Meant::UnknownDigests(digests) => return show_unknown(redis, &digests, format),
    };
    let read = redis.holder(&key).await;
    let is_held = matches!(read, Ok(Some(_)));
    let is_error = is_down(&read) || is_other_type(&read);
    let is_job =
        (is_held && name_of(key.as_bytes()).is_some()) || (!is_error && has_record(redis, &key).await);
    let job = if is_job { Some(Job::read(redis, &key).await) } else { None };
    let (holder, status) = match &job {
        Some(job) => {
            (job.holder.clone(), if job.is_complete() { Status::Complete } else { Status::Incomplete })
        }
        // A held lock is the whole answer, even if a master with other spellings has failed.
        None if is_held => (read?, Status::Complete),
        None => {
            (read.map_err(|error| format!("{} cannot be read: {error}", key_text(&key)))?, redis.status())
        }
    };
    let status = if redis.is_stale() { Status::Incomplete } else { status };

    let is_known = !redis.is_stale() && job.as_ref().is_none_or(|job| !job.is_holder_unread);
    let is_found = is_job || is_held;
    if format.json {
        let shown = Shown {
            lock: LockFields::new(redis, &key, holder.as_ref()),
            held: is_known.then_some(holder.is_some()),
            token: holder.as_ref().and_then(Holder::token).map(OwnerToken::as_str),
            job: job.as_ref().map(|job| JobFields::new(&key, job)),
        };
        json::print(redis, status, shown)?;
    } else if is_found {
        print_lines(redis, &key, holder.as_ref(), job.as_ref());
    } else if redis.is_stale() {
        outln!("{} may be held: this replica cannot know", key_text(&key));
    } else {
        print_no_lock(redis, &key);
    }
    if is_found {
        name_other_job(redis, &given, &key).await;
    } else {
        explain_free(redis, &key).await;
    }
    redis.warn_of_failures();
    Ok(status)
}

pub(crate) fn show_unknown(redis: &Redis, digests: &[Digest], format: Format) -> Result<Status> {
    let digest = digests.iter().map(Digest::to_string).collect::<Vec<_>>().join(" or ");
    if format.json {
        let held = redis.is_complete().then_some(false);
        let shown = Shown { lock: LockFields::without_key(&digests[0]), held, token: None, job: None };
        json::print(redis, redis.status(), shown)?;
    } else if redis.is_complete() {
        outln!("no held lock has the key or digest {digest}");
    } else {
        outln!("the lock with the digest {digest} may be held: a part of Redis could not be searched");
    }
    name_source(redis);
    redis.warn_of_failures();
    Ok(redis.status())
}

async fn name_other_job(redis: &Redis, given: &LockKey, shown: &LockKey) {
    for named in readings(given).iter().flat_map(keys_of_name) {
        if named != *shown && has_record(redis, &named).await {
            errln!("A job has this name too. Its key is {}.", key_text(&named));
        }
    }
}

fn print_lines(redis: &Redis, key: &LockKey, holder: Option<&Holder>, job: Option<&Job>) {
    outln!("key        {}", key_text(key));
    outln!("digest     {}", Digest::of(redis, key));
    match holder {
        Some(holder) => {
            outln!("holder     {holder}\ntime left  {}", time_left(holder));
            outln!("kind       {}", Kind::of(redis, key, holder).as_str());
        }
        None if job.is_some_and(|job| job.is_holder_unread) => outln!("holder     {UNREAD}"),
        None => outln!("holder     none"),
    }
    if let Some(job) = job {
        let [tick, tries, since, success] = job.record_texts();
        outln!("job state  {}", job.state_text());
        for (name, value) in [("tick", tick), ("tries", tries), ("since", since)] {
            if let Some(value) = value {
                outln!("{name:9}  {value}");
            }
        }
        outln!("succeeded  {}", success.as_deref().unwrap_or("-"));
    }
    match holder.map(Holder::token) {
        Some(Some(token)) => outln!("token      {}", shown(token.as_str().as_bytes())),
        // A script takes the line that begins with "token" for the token.
        Some(None) => outln!("value      {NO_TOKEN}"),
        None => {}
    }
}
