//! Finds the state of one scheduled job from its key, its record and its marks.
//!
//! The record alone is not enough. A killed process leaves it at `running`, and instances of
//! version 0.1.3 write only marks. A try holds the mark of its tick, and keeps it as finished after
//! a success.

use std::time::{Duration, UNIX_EPOCH};

use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{Holder, KeyError, LockKey, Locker};

use crate::Result;
use crate::job_keys::{mark_key, name_of, record_key};
use crate::job_record::{Record, State};

/// By how much the clocks of the instances may differ.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);
/// How many times a job is read if it changes each time. The last result is then shown.
const MOST_READS: usize = 4;

/// What Redis shows of a job. Each field is `None` if it is not known.
#[derive(Default)]
pub(crate) struct Job {
    /// The state of the newest try.
    pub(crate) state: Option<State>,
    pub(crate) tick: Option<u64>,
    pub(crate) tries: Option<u32>,
    /// For how long the try has been in its state.
    pub(crate) since: Option<Duration>,
    /// The newest tick that has succeeded.
    pub(crate) success: Option<u64>,
    /// The holder of the job's key.
    pub(crate) holder: Option<Holder>,
    /// Whether that holder is something other than a scheduled run.
    is_held_otherwise: bool,
}

impl Job {
    /// Reads the job whose runs hold `key`. `marks` are the ticks of the marks that a scan has found.
    pub(crate) async fn read(locker: &Locker, key: &LockKey, marks: &[u64]) -> Result<Self> {
        let mut stored = value_of(locker, record_key(key)).await?;
        let mut job = Self::default();
        for _ in 0..MOST_READS {
            job = Self::read_beside(locker, key, stored.as_ref(), marks).await?;
            // A try that begins or ends between two of the reads looks like a crash, or like another
            // holder of the key. Such a try has changed the record, and with it the record's token.
            if job.state != Some(State::Crashed) && job.holder.is_none() {
                break;
            }
            let again = value_of(locker, record_key(key)).await?;
            if again.as_ref().map(Holder::token) == stored.as_ref().map(Holder::token) {
                break;
            }
            stored = again;
        }
        Ok(job)
    }

    /// Reads the key and the marks, and combines them with the `stored` record.
    async fn read_beside(
        locker: &Locker,
        key: &LockKey,
        stored: Option<&Holder>,
        marks: &[u64],
    ) -> Result<Self> {
        let record = stored.and_then(Record::of);
        let mut job = Self { holder: value_of(locker, Ok(key.clone())).await?, ..Self::default() };
        if let Some(Record { state, tick, tries, success, age }) = record {
            job =
                Self { state: Some(state), tick: Some(tick), tries: Some(tries), since: age, success, ..job };
            if state == State::Running {
                job.check_running(tick, value_of(locker, mark_key(key, tick)).await?);
            }
        }
        for tick in newest_first(marks, record) {
            // A frequent job has hundreds of marks, and those up to its last success add nothing.
            if Some(tick) <= job.success {
                break;
            }
            if let Some(mark) = value_of(locker, mark_key(key, tick)).await? {
                job.add_mark(tick, &mark);
            }
        }
        // After a failure, version 0.1.3 keeps the key as finished until the next try.
        let pauses = stored.is_none()
            && name_of(key.as_bytes()).is_some()
            && job.holder.as_ref().is_some_and(Holder::is_finished);
        if pauses {
            job.replace_try(State::Failed, None);
        }
        job.is_held_otherwise = job.holder.is_some() && job.state != Some(State::Running) && !pauses;
        Ok(job)
    }

    /// Corrects a try that the record shows as running, by the `mark` of its tick.
    fn check_running(&mut self, tick: u64, mark: Option<Holder>) {
        let state = match mark {
            Some(mark) if !mark.is_finished() => return,
            Some(_) => {
                self.success = self.success.max(Some(tick));
                State::Succeeded
            }
            None => State::Crashed,
        };
        // The age of the record is the time since the start of the try, not since its end.
        (self.state, self.since) = (Some(state), None);
    }

    /// Adds a try that the record may lack, because an instance of version 0.1.3 has made it.
    fn add_mark(&mut self, tick: u64, mark: &Holder) {
        if mark.is_finished() {
            self.success = self.success.max(Some(tick));
        }
        match (self.state, mark.is_finished()) {
            (Some(State::Running), _) => {}
            (_, false) => self.replace_try(State::Running, Some(tick)),
            (_, true) if Some(tick) >= self.tick => self.replace_try(State::Succeeded, Some(tick)),
            (_, true) => {}
        }
    }

    fn replace_try(&mut self, state: State, tick: Option<u64>) {
        (self.state, self.tick, self.tries, self.since) = (Some(state), tick, None, None);
    }

    /// The state as one word, such as `running` or `failed,held`.
    pub(crate) fn state_text(&self) -> String {
        match (self.state.map(State::as_str), self.is_held_otherwise) {
            (Some(state), false) => state.to_owned(),
            (Some(state), true) => format!("{state},held"),
            (None, true) => "held".to_owned(),
            (None, false) => "unknown".to_owned(),
        }
    }
}

/// Sorts the ticks of marks. If a record exists, those in the future are left out: an instance with
/// a wrong clock has written them, and they would hide the runs of all other instances.
fn newest_first(marks: &[u64], record: Option<Record>) -> Vec<u64> {
    let latest = UNIX_EPOCH.elapsed().unwrap_or_default() + CLOCK_DIFFERENCE;
    let mut ticks = marks.to_vec();
    ticks.retain(|&tick| record.is_none() || Duration::from_millis(tick) <= latest);
    ticks.sort_unstable_by(|a, b| b.cmp(a));
    ticks
}

/// Reads one key. A value of another type, or a name that is too long for a `LockKey`, counts as
/// missing, so that one such job does not hide all others.
async fn value_of(locker: &Locker, key: std::result::Result<LockKey, KeyError>) -> Result<Option<Holder>> {
    let Ok(key) = key else { return Ok(None) };
    match locker.holder(&key).await {
        Err(error) if error.kind() == StoreErrorKind::WrongType => Ok(None),
        value => Ok(value?),
    }
}
