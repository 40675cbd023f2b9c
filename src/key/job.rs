//! The keys of scheduled jobs. The `job::` prefix contains an empty part, which `lock_key!`
//! rejects, so it cannot collide with keys built by that macro.
//!
//! | | a job with a name | a job with a key |
//! |---|---|---|
//! | the lock of a run | `job::NAME` | `KEY` |
//! | the mark of a tick | `job::NAME:TICK` | `job:::KEY:TICK` |
//! | the record | `job::NAME:record` | `job:::KEY:record` |
//!
//! `NAME` is escaped, and so contains no colon. `TICK` is in milliseconds since 1970.

use super::{LockKey, Text, escape_into};

const NAMED: &[u8] = b"job::";
const KEYED: &[u8] = b"job:::";

impl LockKey {
    /// The key that each run of the job `name` holds, see
    /// [`Locker::run_on_schedule`](crate::Locker::run_on_schedule). Acquire it for a manual run, so
    /// that no scheduled run overlaps with it.
    ///
    /// ```
    /// # use tower_redis_lock::{LockKey, Locker, MemoryStore};
    /// # async fn send_bills() {}
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "billing:prod:")?;
    /// if locker.try_with_lock(&LockKey::of_job("bills"), |_held| send_bills()).await?.is_none() {
    ///     println!("the job is busy");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A manual run is not recorded, so the scheduled run still takes place.
    pub fn of_job(name: &str) -> Self {
        let mut bytes = NAMED.to_vec();
        escape_into(&mut bytes, name.as_bytes());
        Self::of(bytes.into(), Text::Raw)
    }

    /// Given a job's lock key, returns the key that stores the job's record (its persistent state).
    pub(crate) fn job_record(&self) -> Self {
        self.job_subkey("record")
    }

    /// Given a job's lock key, returns the key that marks the job's run for the scheduled time
    /// `tick` as taken.
    pub(crate) fn job_mark(&self, tick: u64) -> Self {
        self.job_subkey(&tick.to_string())
    }

    fn job_subkey(&self, last: &str) -> Self {
        debug_assert_eq!(self.0.prefix, 0, "the locker adds its prefix later");
        let has_name = self.as_bytes().strip_prefix(NAMED).is_some_and(|name| !name.contains(&b':'));
        let head = if has_name { b"" } else { KEYED };
        Self::of([head, self.as_bytes(), b":", last.as_bytes()].concat().into(), Text::Raw)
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
        let keys: Vec<_> =
            named.chain(keyed).flat_map(|key| [key.job_record(), key.job_mark(1), key]).collect();
        assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len(), "{keys:?}");
    }
}
