//! Reads any key, and writes *records*: keys that store the state of a job in the format of a lock.
//! Nothing renews or releases a record.

use std::sync::Arc;
use std::time::Duration;

use super::Locker;
use crate::key::LockKey;
use crate::lock::engine::MeteredStore;
use crate::store::{Acquire, Attempt, Holder, Owned, OwnerToken, Release, StoreError, Unanswered};

impl Locker {
    /// Reads `key`, which already includes the prefix, with one command.
    pub(crate) async fn read(&self, key: &LockKey) -> Result<Option<Holder>, StoreError> {
        self.context.engine.store.holder(key, self.settings().command_timeout()).await
    }

    pub(crate) fn records(&self) -> Records {
        Records { store: Arc::clone(&self.context.engine.store), timeout: self.settings().command_timeout() }
    }
}

pub(crate) struct Records {
    pub(super) store: Arc<dyn MeteredStore>,
    pub(super) timeout: Duration,
}

impl Records {
    /// Stores `token` if `key` is free. From `number` 2 on, the attempt counts as a retry, which also
    /// succeeds if an earlier call has stored this token.
    pub(crate) async fn create(
        &self,
        key: &LockKey,
        token: &OwnerToken,
        ttl: Duration,
        number: u32,
    ) -> Result<Acquire, StoreError> {
        // A record needs no cleanup if the reply is lost: a late write cannot overwrite an existing record.
        let unanswered = Unanswered::new();
        self.store
            .acquire(Attempt { number, ..Attempt::new(key, token, ttl, self.timeout, &unanswered) })
            .await
    }

    /// Stores `new` if `key` still contains `old`, and returns whether it did.
    pub(crate) async fn replace(
        &self,
        key: &LockKey,
        [old, new]: [&OwnerToken; 2],
        ttl: Duration,
    ) -> Result<bool, StoreError> {
        Ok(self.store.hand_over(Owned::new(key, old, self.timeout), new, ttl).await? == Release::Released)
    }
}
