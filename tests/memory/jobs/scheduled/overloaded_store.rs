//! A store that executes one command at a time, so that too many concurrent commands time out.
//! The store can also be distant, and lose its data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use test_support::doubles::ready;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower_redis_lock::store::custom::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, OpenedWatch, Owned, Renewal, ServerMonitor,
    Unanswered,
};
use tower_redis_lock::store::{Holder, LockStore, OwnerToken, Release, StoreError, StoreErrorKind};
use tower_redis_lock::{LockKey, MemoryStore};

#[derive(Clone, Debug)]
pub(super) struct OverloadedStore {
    memory: Arc<Mutex<MemoryStore>>,
    commands: Arc<AtomicUsize>,
    round_trip: Duration,
    per_command: Duration,
    busy_until: Arc<Mutex<Instant>>,
    refuses_until: Arc<Mutex<Instant>>,
    dead_keys: Option<&'static str>,
}

impl OverloadedStore {
    pub(super) fn new(memory: MemoryStore, per_command: Duration) -> Self {
        let now = || Arc::new(Mutex::new(Instant::now()));
        Self {
            memory: Arc::new(Mutex::new(memory)),
            commands: Arc::default(),
            round_trip: Duration::ZERO,
            per_command,
            busy_until: now(),
            refuses_until: now(),
            dead_keys: None,
        }
    }

    /// Commands for keys that contain `text` time out, as on a dead node of a cluster.
    pub(super) fn with_dead_keys(self, text: &'static str) -> Self {
        Self { dead_keys: Some(text), ..self }
    }

    pub(super) fn refuse_for(&self, time: Duration) {
        *self.refuses_until.lock() = Instant::now() + time;
    }

    pub(super) fn with_round_trip(self, round_trip: Duration) -> Self {
        Self { round_trip, ..self }
    }

    pub(super) fn restart_with(&self, memory: MemoryStore) {
        *self.memory.lock() = memory;
    }

    pub(super) fn commands(&self) -> usize {
        self.commands.load(SeqCst)
    }

    async fn send<T>(
        &self,
        key: &LockKey,
        limit: Duration,
        command: impl FnOnce(&MemoryStore) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.commands.fetch_add(1, SeqCst);
        self.take_turn(key, limit).await?;
        let reply = command(&self.memory.lock());
        if !self.round_trip.is_zero() {
            sleep(self.round_trip).await;
        }
        reply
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
        if self.per_command.is_zero() {
            return Ok(());
        }
        let turn = self.busy_until.lock().max(Instant::now()) + self.per_command;
        *self.busy_until.lock() = turn;
        timeout(limit, sleep_until(turn)).await.map_err(|_| timed_out)
    }
}

impl LockStore for OverloadedStore {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.send(attempt.key, attempt.timeout, |memory| ready(memory.acquire(attempt))).await
    }

    async fn acquire_place(&self, _: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        unreachable!("the key of a job has no limit")
    }

    async fn clean_up(&self, owned: Owned<'_>, _: &Unanswered) -> Result<Release, StoreError> {
        self.release(owned).await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.send(owned.key, owned.timeout, |memory| ready(memory.renew(owned, ttl))).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.send(owned.key, owned.timeout, |memory| ready(memory.release(owned))).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.send(owned.key, owned.timeout, |memory| ready(memory.hand_over(owned, next, ttl))).await
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        ready(self.memory.lock().fence(owned))
    }

    async fn holder(&self, key: &LockKey, limit: Duration) -> Result<Option<Holder>, StoreError> {
        self.send(key, limit, |memory| ready(memory.holder(key, limit))).await
    }

    async fn open_watch(&self, _: ChangeSink) -> OpenedWatch {
        Ok(None)
    }

    async fn check(&self, _: Check<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        None
    }

    fn isolated(&self) -> Self {
        self.clone()
    }
}
