//! Finds the state of one scheduled job from its key, its record and the mark of its newest tick.
//!
//! The record alone is not enough, because a killed process leaves it at `running`. A try holds the
//! mark of its tick, and keeps it as finished after a success.

use std::time::Duration;

use tower_redis_lock::store::StoreError;
use tower_redis_lock::{Holder, KeyError, LockKey};

use crate::job_keys::{mark_key, record_key};
use crate::job_record::{Record, State};
use crate::redis::Redis;
use crate::text::{UNREAD, ago, date};

/// The value of a key, `None` if it is missing, or the error of its master.
type Value = Result<Option<Holder>, StoreError>;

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
    /// Which of the job's keys could not be read. In a cluster, each can be on another master.
    pub(crate) is_holder_unread: bool,
    is_record_unread: bool,
    is_mark_unread: bool,
}

impl Job {
    /// Reads the job whose runs hold `key`.
    pub(crate) async fn read(redis: &Redis, key: &LockKey) -> Self {
        let token = |record: &Value| record.as_ref().ok()?.as_ref()?.token().cloned();
        let mut stored = value_of(redis, record_key(key)).await;
        let mut job = Self::default();
        for _ in 0..MOST_READS {
            job = Self::read_beside(redis, key, &stored).await;
            // A try that begins or ends between two of the reads looks like a crash, or like another
            // holder of the key. Such a try has changed the record, and with it the record's token.
            if job.state != Some(State::Crashed) && job.holder.is_none() {
                break;
            }
            let again = value_of(redis, record_key(key)).await;
            if token(&again) == token(&stored) {
                break;
            }
            stored = again;
        }
        job
    }

    /// Reads the key and the mark, and combines them with the `stored` record.
    async fn read_beside(redis: &Redis, key: &LockKey, stored: &Value) -> Self {
        let holder = redis.string(key).await;
        let mut job = Self {
            is_record_unread: stored.is_err(),
            is_holder_unread: holder.is_err(),
            holder: holder.unwrap_or_default(),
            ..Self::default()
        };
        if let Ok(Some(stored)) = stored
            && let Some(Record { state, tick, tries, success, age }) = Record::of(stored)
        {
            job =
                Self { state: Some(state), tick: Some(tick), tries: Some(tries), since: age, success, ..job };
            if matches!(state, State::Running | State::Crashed) {
                match value_of(redis, mark_key(key, tick)).await {
                    Ok(mark) => job.correct(tick, mark),
                    Err(_) => job.is_mark_unread = true,
                }
            }
        }
        job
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

    pub(crate) fn is_complete(&self) -> bool {
        !(self.is_holder_unread || self.is_record_unread || self.is_mark_unread)
    }

    /// The state as one word, such as `running` or `failed,held`.
    pub(crate) fn state_text(&self) -> String {
        let is_held_otherwise = self.holder.is_some() && self.state != Some(State::Running);
        let doubt = if self.is_mark_unread { UNREAD } else { "" };
        match (self.state.map(State::as_str), is_held_otherwise) {
            _ if self.is_record_unread => UNREAD.to_owned(),
            (Some(state), false) => format!("{state}{doubt}"),
            (Some(state), true) => format!("{state}{doubt},held"),
            (None, true) => "held".to_owned(),
            (None, false) => "unknown".to_owned(),
        }
    }

    /// The tick, the tries, the age of the state, and the last success.
    pub(crate) fn record_texts(&self) -> [Option<String>; 4] {
        if self.is_record_unread {
            return [UNREAD; 4].map(|text| Some(text.to_owned()));
        }
        [
            self.tick.map(date),
            self.tries.map(|tries| tries.to_string()),
            self.since.map(ago),
            self.success.map(date),
        ]
    }
}

/// A name that is too long for a `LockKey` counts as missing, so that one such job does not hide all others.
async fn value_of(redis: &Redis, key: Result<LockKey, KeyError>) -> Value {
    let Ok(key) = key else { return Ok(None) };
    redis.string(&key).await
}
