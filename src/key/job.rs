//! Key names for scheduled jobs. These cannot collide with keys built by `lock_key!`, because the
//! `job::` prefix contains an empty part, which the macro rejects.
//!
//! | | job identified by name | job identified by key |
//! |---|---|---|
//! | lock held during a run | `job::NAME` | `KEY` |
//! | marker for one scheduled time (tick) | `job::NAME:TICK` | `job:::KEY:TICK` |
//! | persistent state (record) | `job::NAME:record` | `job:::KEY:record` |
//! | last success of a slow `run_once` | `job::NAME:done` | `job:::KEY:done` |
//!
//! `NAME` is escaped, and so contains no colon. `TICK` is in milliseconds since 1970.

use super::{Form, LockKey, escape_into};

const NAMED: &[u8] = b"job::";
const KEYED: &[u8] = b"job:::";

impl LockKey {
    /// Returns the key that the job `name` locks while it runs (see
    /// [`Locker::run_on_schedule`](crate::Locker::run_on_schedule)). Lock this key during a manual
    /// run to keep scheduled runs from overlapping with yours.
    ///
    /// A manual run does not count as a scheduled run: the job still runs at its next scheduled
    /// time. The scheduled run waits for the manual one, but gives up after `start_within` or at the
    /// next tick.
    ///
    /// # A manual run from a handler or a command
    ///
    /// Pass the job's name to `with_name` too, or the `TowerLockHeldLeak` alert mistakes a run of over
    /// 10 minutes for a leaked lock. Set `max_hold` if a run can take over an hour.
    ///
    /// ```
    /// use tower_redis_lock::{LockKey, Locker};
    ///
    /// async fn bill_by_hand(locker: &Locker) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
    ///     let (locker, key) = (locker.with_name("bills"), LockKey::of_job("bills"));
    ///     match locker.no_wait().with_lock(&key, |_held| send_bills()).await {
    ///         Err(error) if error.is_busy() => Err("the job is busy: try again later".into()),
    ///         sent => Ok(format!("{} bills sent", sent??)),
    ///     }
    /// }
    ///
    /// // Your code:
    /// async fn send_bills() -> std::io::Result<u64> { Ok(3) }
    /// ```
    pub fn of_job(name: &str) -> Self {
        let mut bytes = NAMED.to_vec();
        escape_into(&mut bytes, name.as_bytes());
        Self::of(bytes.into(), Form::Plain)
    }

    /// Given a job's lock key, returns the key that stores the job's record (its persistent state).
    pub(crate) fn job_record(&self) -> Self {
        self.job_subkey("record")
    }

    /// Given a job's lock key, returns the marker key for the run scheduled at time `tick`. An
    /// instance locks the marker so that other instances skip that run.
    pub(crate) fn job_mark(&self, tick: u64) -> Self {
        self.job_subkey(&tick.to_string())
    }

    /// Given the key of a `run_once`, returns the key that shows its last success to waiting calls.
    pub(crate) fn job_success(&self) -> Self {
        self.job_subkey("done")
    }

    fn job_subkey(&self, last: &str) -> Self {
        debug_assert_eq!(self.0.prefix, 0, "the locker adds its prefix later");
        let has_name = self.as_bytes().strip_prefix(NAMED).is_some_and(|name| !name.contains(&b':'));
        let head = if has_name { b"" } else { KEYED };
        Self::of([head, self.as_bytes(), b":", last.as_bytes()].concat().into(), Form::Plain)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn different_jobs_share_no_key() {
        let texts =
            ["bills", "1", "record", "bills:1", "bills:record", ":bills", ":", "job::bills:1", "job:::1"];
        let named = texts.iter().chain(&[""]).map(|name| LockKey::of_job(name));
        let keyed = texts[..7].iter().map(|text| LockKey::new(text).expect("valid"));
        let keys: Vec<_> = named
            .chain(keyed)
            .flat_map(|key| [key.job_record(), key.job_mark(1), key.job_success(), key])
            .collect();
        assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len(), "{keys:?}");
    }
}
