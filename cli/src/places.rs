//! Finds the held places (permits) of a semaphore from its key, without `SCAN`.
//!
//! The first place is stored like an ordinary lock, and Redis does not record a semaphore's limit.
//! A key is therefore free only if each place that it could have is free.

use std::num::NonZeroU8;

use futures_util::{StreamExt, stream};
use tower_redis_lock::LockKey;

use crate::digest::Digest;
use crate::output::errln;
use crate::redis::{AT_A_TIME, Redis};

/// The keys of the held places from the second to the `last`.
pub(crate) async fn held_places(redis: &Redis, key: &LockKey, last: NonZeroU8) -> Vec<LockKey> {
    let places = key.clone().at_most(last).places();
    let stored = places.iter().skip(1).filter_map(|place| redis.as_listed(place));
    let reads = stream::iter(stored).map(async |place| redis.exists(&place).await.then_some(place));
    let held: Vec<_> = reads.buffered(AT_A_TIME).collect().await;
    held.into_iter().flatten().collect()
}

/// Returns the first of the held `places`, and names the others on stderr.
pub(crate) fn first_place(redis: &Redis, places: &[LockKey]) -> Option<LockKey> {
    let (first, others) = places.split_first()?;
    if !others.is_empty() {
        let others: Vec<_> = others.iter().map(|key| Digest::of(redis, key).to_string()).collect();
        errln!("Other places of this semaphore are held too: {}", others.join(" "));
    }
    Some(first.clone())
}
