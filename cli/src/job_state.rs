//! Finds the state of one scheduled job from its key, its record and the mark of its newest tick.
//!
//! The record alone is not enough, because a killed process leaves it at `running`. A try holds the
//! mark of its tick, and keeps it as finished after a success.

use std::time::Duration;

use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{Holder, KeyError, LockKey, Locker};

use crate::Result;
use crate::job_keys::{mark_key, record_key};
use crate::job_record::{Record, State};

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
    /// Reads the job whose runs hold `key`.
    pub(crate) async fn read(locker: &Locker, key: &LockKey) -> Result<Self> {
        let mut stored = value_of(locker, record_key(key)).await?;
        let mut job = Self::default();
        for _ in 0..MOST_READS {
            job = Self::read_beside(locker, key, stored.as_ref()).await?;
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

    /// Reads the key and the mark, and combines them with the `stored` record.
    async fn read_beside(locker: &Locker, key: &LockKey, stored: Option<&Holder>) -> Result<Self> {
        let record = stored.and_then(Record::of);
        let mut job = Self { holder: value_of(locker, Ok(key.clone())).await?, ..Self::default() };
        if let Some(Record { state, tick, tries, success, age }) = record {
            job =
                Self { state: Some(state), tick: Some(tick), tries: Some(tries), since: age, success, ..job };
            if matches!(state, State::Running | State::Crashed) {
                job.correct(tick, value_of(locker, mark_key(key, tick)).await?);
            }
        }
        job.is_held_otherwise = job.holder.is_some() && job.state != Some(State::Running);
        Ok(job)
    }

    /// Corrects a try whose end the record lacks, by the `mark` of its tick.
    fn correct(&mut self, tick: u64, mark: Option<Holder>) {
        let state = match mark {
            Some(mark) if mark.is_finished() => {
                self.success = self.success.max(Some(tick));
                State::Succeeded
            }
            None if self.state == Some(State::Running) => State::Crashed,
            _ => return,
        };
        // The age of the record is not the time since the end of the try.
        (self.state, self.since) = (Some(state), None);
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

/// Reads one key. A value of another type, or a name that is too long for a `LockKey`, counts as
/// missing, so that one such job does not hide all others.
async fn value_of(locker: &Locker, key: std::result::Result<LockKey, KeyError>) -> Result<Option<Holder>> {
    let Ok(key) = key else { return Ok(None) };
    match locker.holder(&key).await {
        Err(error) if error.kind() == StoreErrorKind::WrongType => Ok(None),
        value => Ok(value?),
    }
}
