//! Locks in the memory of one process: for tests, demonstrations and services that run as one instance.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, Holder, LockStore, OpenedWatch, Owned,
    OwnerToken, Release, Renewal, ServerMonitor, StoreError, Unanswered,
};
use crate::clock::{Clock, Moment, unix_micros};
use crate::key::LockKey;

/// An in-memory lock store. Clones share the same locks, whereas each call to [`new`](Self::new)
/// creates an independent store.
///
/// Other processes cannot see these locks, so use this store only for single-instance services.
/// **A restart forgets finished ticks and cooldowns.** For example, a job that ran at 02:00 runs
/// again after a restart at 02:29, because its [window](crate::Schedule::start_within) is still open.
///
/// Expired locks are removed periodically, so memory usage depends on the number of held locks.
#[derive(Clone)]
pub struct MemoryStore {
    shared: Arc<Mutex<Locks>>,
    clock: Clock,
}

#[derive(Default)]
struct Locks {
    held: HashMap<LockKey, Entry>,
    /// The last fencing token that was issued. One counter serves all keys, which is enough to make
    /// the tokens of each key increase.
    last_fence: u64,
    sweep_at: usize,
}

#[derive(Clone)]
struct Entry {
    token: OwnerToken,
    expires: Moment,
}

impl Entry {
    fn holder(&self, now: Moment) -> Holder {
        Holder::new(self.token.clone(), Some(self.expires.since(now)))
    }
}

/// The minimum number of entries for a sweep, which removes expired locks from the map. Above this
/// size, a sweep runs whenever the map has doubled since the last one.
const MIN_SWEEP: usize = 1024;

impl MemoryStore {
    /// An empty store that uses the system's clock.
    pub fn new() -> Self {
        Self::with_clock(Clock::system())
    }

    /// Creates an empty store that uses `clock` to expire locks.
    pub fn with_clock(clock: Clock) -> Self {
        Self { shared: Arc::default(), clock }
    }

    /// How many locks are held now. The records of scheduled jobs count too.
    pub fn len(&self) -> usize {
        let now = self.clock.now();
        self.shared.lock().held.values().filter(|entry| entry.expires > now).count()
    }

    /// Whether [`len`](Self::len) is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl Locks {
    fn holder(&mut self, key: &LockKey, now: Moment) -> Option<&mut Entry> {
        self.held.get_mut(key).filter(|entry| entry.expires > now)
    }

    fn give(&mut self, key: &LockKey, attempt: Attempt<'_>, now: Moment) {
        self.sweep(now);
        let entry = Entry { token: attempt.token.clone(), expires: now + attempt.ttl };
        self.held.insert(key.clone(), entry);
    }

    fn sweep(&mut self, now: Moment) {
        if self.held.len() >= self.sweep_at.max(MIN_SWEEP) {
            self.held.retain(|_, entry| entry.expires > now);
            self.sweep_at = self.held.len() * 2;
        }
    }
}

/// Omits the lock keys, which must not appear in logs.
impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}

impl LockStore for MemoryStore {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let now = self.clock.now();
        let mut locks = self.shared.lock();
        match locks.holder(attempt.key, now) {
            Some(entry) if entry.token != *attempt.token => {
                return Ok(Acquire::Held(entry.holder(now)));
            }
            _ => {}
        }
        locks.give(attempt.key, attempt, now);
        Ok(Acquire::Acquired)
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        let now = self.clock.now();
        let mut locks = self.shared.lock();
        let (mut found, mut first_to_expire) = (None, None::<Entry>);
        for place in attempt.key.places() {
            match locks.holder(&place, now) {
                Some(entry) if entry.token == *attempt.token => {
                    found = Some(place);
                    break;
                }
                Some(entry) if first_to_expire.as_ref().is_none_or(|first| entry.expires < first.expires) => {
                    first_to_expire = Some(entry.clone());
                }
                Some(_) => {}
                None => found = found.or(Some(place)),
            }
        }
        match (found, first_to_expire) {
            (None, Some(entry)) => Ok(AcquirePlace::Full(entry.holder(now))),
            (found, _) => {
                let place = found.unwrap_or_else(|| attempt.key.clone());
                locks.give(&place, attempt, now);
                Ok(AcquirePlace::Acquired(place))
            }
        }
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        let now = self.clock.now();
        match self.shared.lock().holder(owned.key, now) {
            None => Ok(Renewal::Missing),
            Some(entry) if entry.token != *owned.token => Ok(Renewal::NotOwned),
            Some(entry) => {
                entry.expires = now + ttl;
                Ok(Renewal::Renewed)
            }
        }
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        let mut locks = self.shared.lock();
        match locks.holder(owned.key, self.clock.now()) {
            None => Ok(Release::Missing),
            Some(entry) if entry.token != *owned.token => Ok(Release::NotOwned),
            Some(_) => {
                locks.held.remove(owned.key);
                Ok(Release::Released)
            }
        }
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        let now = self.clock.now();
        match self.shared.lock().holder(owned.key, now) {
            None => Ok(Release::Missing),
            Some(entry) if entry.token != *owned.token && entry.token != *next => Ok(Release::NotOwned),
            Some(entry) => {
                *entry = Entry { token: next.clone(), expires: now + ttl };
                Ok(Release::Released)
            }
        }
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        let mut locks = self.shared.lock();
        match locks.holder(owned.key, self.clock.now()) {
            Some(entry) if entry.token == *owned.token => {
                locks.last_fence = unix_micros().max(locks.last_fence.saturating_add(1));
                Ok(Fence::Minted(locks.last_fence))
            }
            Some(_) => Ok(Fence::NotOwned),
            None => Ok(Fence::Missing),
        }
    }

    async fn clean_up(&self, owned: Owned<'_>, _: &Unanswered) -> Result<Release, StoreError> {
        self.release(owned).await
    }

    async fn holder(&self, key: &LockKey, _: Duration) -> Result<Option<Holder>, StoreError> {
        let now = self.clock.now();
        let mut locks = self.shared.lock();
        let entry = locks.holder(key, now);
        Ok(entry.map(|entry| entry.holder(now)))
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
