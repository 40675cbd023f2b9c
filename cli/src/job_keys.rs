//! The names of the keys of a scheduled job, without the prefix.
//!
//! | | a job with a name | a job with a key |
//! |---|---|---|
//! | the key, which each run holds | `job::NAME` | `KEY` |
//! | the mark of a tick | `job::NAME:TICK` | `job:::KEY:TICK` |
//! | the record | `job::NAME:record` | `job:::KEY:record` |
//!
//! `run_once` can leave a mark of its success at `job:::KEY:done`.
//!
//! `NAME` is escaped, and so contains no colon. `TICK` is in milliseconds since 1970.

use tower_redis_lock::{KeyError, LockKey};

pub(crate) const NAMED: &str = "job::";
const KEYED: &[u8] = b"job:::";

/// The name of the job whose runs hold `key`, with its escapes. `None` for a job with a key.
pub(crate) fn name_of(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(NAMED.as_bytes()).filter(|name| !name.contains(&b':'))
}

/// The keys of the jobs that `text` can name: as the program spells the name, or with its escapes.
pub(crate) fn keys_of_name(text: &LockKey) -> Vec<LockKey> {
    let Ok(name) = str::from_utf8(text.as_bytes()) else { return Vec::new() };
    let escaped = LockKey::exact([NAMED.as_bytes(), text.as_bytes()].concat()).ok();
    let escaped = escaped.filter(|key| name_of(key.as_bytes()).is_some() && name.contains('%'));
    [Some(LockKey::of_job(name)), escaped].into_iter().flatten().collect()
}

pub(crate) fn record_key(job: &LockKey) -> Result<LockKey, KeyError> {
    beside(job, "record")
}

pub(crate) fn mark_key(job: &LockKey, tick: u64) -> Result<LockKey, KeyError> {
    beside(job, &tick.to_string())
}

fn beside(job: &LockKey, last: &str) -> Result<LockKey, KeyError> {
    let head = if name_of(job.as_bytes()).is_some() { b"" } else { KEYED };
    LockKey::exact([head, job.as_bytes(), b":", last.as_bytes()].concat())
}

pub(crate) fn is_mark_or_record(key: &[u8]) -> bool {
    job_of(key).is_some() || (key.starts_with(KEYED) && key.ends_with(b":done"))
}

/// The mark or the record at the end of a `stored` name, which has the prefix. The operator's prefix may
/// be shorter or longer than the service's. Another program can have such a name too.
pub(crate) fn job_key_in(stored: &[u8]) -> Option<&[u8]> {
    (0..stored.len())
        .map(|at| &stored[at..])
        .find(|key| key.starts_with(NAMED.as_bytes()) && is_mark_or_record(key))
}

/// Returns the key of the job that a mark or a record belongs to.
fn job_of(key: &[u8]) -> Option<&[u8]> {
    let colon = key.iter().rposition(|&byte| byte == b':')?;
    let (head, last) = (&key[..colon], str::from_utf8(&key[colon + 1..]).ok()?);
    let job = if name_of(head).is_some() { head } else { head.strip_prefix(KEYED)? };
    (last == "record" || last.parse::<u64>().is_ok()).then_some(job)
}

/// The key of a job, if `key` is its record, or is the key of a job with a name.
pub(crate) fn job_named_by(key: &LockKey) -> Option<LockKey> {
    let job = match key.as_bytes() {
        key if name_of(key).is_some() => key,
        key => job_of(key).filter(|_| key.ends_with(b":record"))?,
    };
    LockKey::exact(job).ok()
}
