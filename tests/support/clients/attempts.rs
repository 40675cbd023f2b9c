//! Calls of a store without a locker.

use std::time::Duration;

use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, Release, StoreError};
use tower_redis_lock::{LockKey, RedisStore};

use crate::checks::eventually::secs;

/// The time limit of each call. A busy machine does not reach it.
pub const LIMIT: Duration = Duration::from_secs(10);

/// Acquires and releases the lock. Returns the connections that may still deliver an attempt.
pub async fn lock_once(store: &RedisStore, key: &LockKey) -> Result<Unanswered, StoreError> {
    lock_once_within(store, key, LIMIT).await
}

/// Like [`lock_once`], with another time limit for each call.
pub async fn lock_once_within(
    store: &RedisStore,
    key: &LockKey,
    limit: Duration,
) -> Result<Unanswered, StoreError> {
    let (token, unanswered) = (OwnerToken::random(), Unanswered::new());
    let acquired = store.acquire(Attempt::new(key, &token, secs(60), limit, &unanswered)).await?;
    assert_eq!(acquired, Acquire::Acquired);
    assert_eq!(store.release(Owned::new(key, &token, limit)).await?, Release::Released);
    Ok(unanswered)
}
