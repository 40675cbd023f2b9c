//! A store that executes one command at a time, so that too many concurrent commands time out.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower_redis_lock::store::custom::{Acquire, AcquirePlace, Attempt, Fence, Owned, Renewal, Unanswered};
use tower_redis_lock::store::{Holder, LockStore, OwnerToken, Release, StoreError, StoreErrorKind};
use tower_redis_lock::{LockKey, MemoryStore};

#[derive(Clone, Debug)]
pub(super) struct OverloadedStore {
    memory: MemoryStore,
    per_command: Duration,
    busy_until: Arc<Mutex<Instant>>,
    refuses_until: Arc<Mutex<Instant>>,
    dead_keys: Option<&'static str>,
}

impl OverloadedStore {
    pub(super) fn new(memory: MemoryStore, per_command: Duration) -> Self {
        let now = || Arc::new(Mutex::new(Instant::now()));
        Self { memory, per_command, busy_until: now(), refuses_until: now(), dead_keys: None }
    }

    /// Commands for keys that contain `text` time out, as on a dead node of a cluster.
    pub(super) fn with_dead_keys(self, text: &'static str) -> Self {
        Self { dead_keys: Some(text), ..self }
    }

    pub(super) fn refuse_for(&self, time: Duration) {
        *self.refuses_until.lock() = Instant::now() + time;
    }

    async fn take_turn(&self, key: &LockKey, limit: Duration) -> Result<(), StoreError> {
        let timed_out = StoreError::new(StoreErrorKind::Timeout, "no answer");
        if Instant::now() < *self.refuses_until.lock() {
            return Err(StoreError::new(StoreErrorKind::Connect, "connection refused").never_sent());
        }
        if self.dead_keys.is_some_and(|text| String::from_utf8_lossy(key.as_bytes()).contains(text)) {
            sleep(limit).await;
            return Err(timed_out);
        }
        let turn = self.busy_until.lock().max(Instant::now()) + self.per_command;
        *self.busy_until.lock() = turn;
        timeout(limit, sleep_until(turn)).await.map_err(|_| timed_out)
    }
}

impl LockStore for OverloadedStore {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.take_turn(attempt.key, attempt.timeout).await?;
        self.memory.acquire(attempt).await
    }

    async fn acquire_place(&self, _: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        unreachable!("the key of a job has no limit")
    }

    async fn clean_up(&self, owned: Owned<'_>, _: &Unanswered) -> Result<Release, StoreError> {
        self.release(owned).await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.take_turn(owned.key, owned.timeout).await?;
        self.memory.renew(owned, ttl).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.take_turn(owned.key, owned.timeout).await?;
        self.memory.release(owned).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.take_turn(owned.key, owned.timeout).await?;
        self.memory.hand_over(owned, next, ttl).await
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        self.memory.fence(owned).await
    }

    async fn holder(&self, key: &LockKey, limit: Duration) -> Result<Option<Holder>, StoreError> {
        self.take_turn(key, limit).await?;
        self.memory.holder(key, limit).await
    }

    fn isolated(&self) -> Self {
        self.clone()
    }
}
