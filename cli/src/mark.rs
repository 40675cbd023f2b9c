//! The mark of a job's tick, for `locks release`. A try holds it in addition to the job's key, and a
//! retry waits for both.

use tower_redis_lock::LockKey;
use tower_redis_lock::store::{OwnerToken, Release, StoreError};

use crate::Status;
use crate::hint::show_command;
use crate::job_keys::{mark_key, name_of, record_key};
use crate::job_record::Record;
use crate::kind::Kind;
use crate::output::{errln, outln};
use crate::redis::Redis;
use crate::text::key_text;

pub(crate) enum Mark {
    /// The key belongs to no job, or no try holds the mark. A finished mark prevents a second run of
    /// its tick, and must stay.
    Absent,
    Held(LockKey, OwnerToken),
    Unread(StoreError),
}

impl Mark {
    /// Reads the mark of the newest tick of the job whose runs hold `key`.
    pub(crate) async fn read(redis: &Redis, key: &LockKey) -> Self {
        let Ok(record) = record_key(key) else { return Self::Absent };
        let record = match redis.string(&record).await {
            Ok(record) => record.as_ref().and_then(Record::of),
            Err(error) if name_of(key.as_bytes()).is_some() => return Self::Unread(error),
            // Any other key is most likely an ordinary lock. The warning names the failed master.
            Err(_) => None,
        };
        let Some(Ok(mark)) = record.map(|record| mark_key(key, record.tick)) else { return Self::Absent };
        match redis.string(&mark).await {
            Ok(Some(holder)) if Kind::of(redis, &mark, &holder) == Kind::Lock => {
                holder.token().map_or(Self::Absent, |token| Self::Held(mark, token.clone()))
            }
            Ok(_) => Self::Absent,
            Err(error) => Self::Unread(error),
        }
    }

    /// For a dry run.
    pub(crate) fn announce(&self) {
        if let Self::Held(key, _) = self {
            outln!("The mark of the job's tick, {}, would be released too", key_text(key));
        }
    }

    /// If the job's key was free, no token shows which try the operator means, so its mark stays.
    pub(crate) fn report_kept(&self, redis: &Redis) {
        if let Self::Held(key, _) = self {
            let show = show_command(redis, key);
            outln!(
                "The mark of the job's tick can delay a retry for up to one TTL: `{show}` prints its token"
            );
        }
    }

    /// Releases the mark by the token that was read, so that a retry keeps its own.
    pub(crate) async fn release(self, redis: &Redis) -> Status {
        let error = match self {
            Self::Absent => return Status::Complete,
            Self::Unread(error) => error,
            Self::Held(key, token) => match redis.locker.force_release(&key, &token).await {
                Ok(Release::Released) => {
                    outln!("The mark of the job's tick, {}, is released too", key_text(&key));
                    return Status::Complete;
                }
                Ok(_) => return Status::Complete,
                Err(error) => error,
            },
        };
        errln!(
            "warning: the mark of the job's tick may still be held, and delay a retry for up to one TTL: {error}"
        );
        Status::Incomplete
    }
}
