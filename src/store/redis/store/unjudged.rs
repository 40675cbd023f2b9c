//! Acquires a lock on a server that has not passed its [verdict](crate::store::redis::verdict) yet.

use super::RedisStore;
use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::store::{Acquire, AcquirePlace, Attempt, LockStore, Owned, StoreError};

impl RedisStore {
    pub(super) async fn acquire_unjudged(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.verdict.before_attempt()?;
        let began = Clock::system().now();
        let acquire = self.acquire_key(attempt).await?;
        if acquire == Acquire::Acquired {
            self.keep_unless_refused(&attempt, attempt.key, began).await?;
        }
        Ok(acquire)
    }

    pub(super) async fn acquire_place_unjudged(
        &self,
        attempt: Attempt<'_>,
    ) -> Result<AcquirePlace, StoreError> {
        self.verdict.before_attempt()?;
        let began = Clock::system().now();
        let acquire = self.acquire_any_place(attempt).await?;
        if let AcquirePlace::Acquired(place) = &acquire {
            self.keep_unless_refused(&attempt, place, began).await?;
        }
        Ok(acquire)
    }

    async fn keep_unless_refused(
        &self,
        attempt: &Attempt<'_>,
        granted: &LockKey,
        began: Moment,
    ) -> Result<(), StoreError> {
        let Err(refusal) = self.verdict.after_grant(&self.router, &self.warned, attempt, began).await else {
            return Ok(());
        };
        Err(match self.release(Owned::new(granted, attempt.token, attempt.timeout)).await {
            Ok(_) => refusal,
            // An unknown outcome makes the engine retry the release.
            Err(_) => refusal.maybe_sent(),
        })
    }
}
