//! What Redis has for a key: its held places (permits), and the record of a job.
//!
//! The first place of a semaphore is stored like an ordinary lock, and Redis does not record the
//! limit. A key is therefore free only if each place that it could have is free.

use std::num::NonZeroU8;

use tower_redis_lock::LockKey;
use tower_redis_lock::store::StoreErrorKind;

use crate::digest::Digest;
use crate::job_keys::{name_of, record_key};
use crate::output::errln;
use crate::redis::Redis;

/// A key that is held, or that belongs to a job.
pub(crate) struct Found {
    pub(crate) key: LockKey,
    /// The keys of the held places, in their order. An ordinary lock is its own only place.
    pub(crate) places: Vec<LockKey>,
}

impl Found {
    /// Reads the places of `key` up to the `last`. A key that cannot be read counts as missing, because
    /// one failed master must not hide a lock on another. `redis` remembers the failure.
    pub(crate) async fn read(redis: &Redis, key: &LockKey, last: NonZeroU8) -> Option<Self> {
        // The key of a job with a name has no limit.
        let last = if name_of(key.as_bytes()).is_some() { NonZeroU8::MIN } else { last };
        let (places, is_job) = tokio::join!(redis.held_places(key, last), has_record(redis, key));
        let places = match places {
            // A user may have the permission for a key, and lack that for its other places.
            Err(error) if error.kind() == StoreErrorKind::NoPermission => {
                redis.held_places(key, NonZeroU8::MIN).await
            }
            places => places,
        };
        let places = places.unwrap_or_default();
        (is_job || !places.is_empty()).then(|| Self { key: key.clone(), places })
    }

    /// The key to answer for: the first held place, if there is one.
    pub(crate) fn first(&self) -> &LockKey {
        self.places.first().unwrap_or(&self.key)
    }

    pub(crate) fn name_other_places(&self, redis: &Redis, shown: &LockKey) {
        let others = self.places.iter().filter(|place| *place != shown);
        let others: Vec<_> = others.map(|place| Digest::of(redis, place).to_string()).collect();
        if !others.is_empty() {
            errln!("Other places of this semaphore are held too: {}", others.join(" "));
        }
    }
}

pub(crate) async fn has_record(redis: &Redis, key: &LockKey) -> bool {
    let Ok(record) = record_key(key) else { return false };
    matches!(redis.holder(&record).await, Ok(Some(_)))
}
