//! Acquires the keys of one call or request, and counts that call.

use std::sync::Arc;
use std::time::Duration;

use super::holding::Holding;
use super::{Locker, several};
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{AcquireOptions, IfDown, IfHeld};
use crate::lock::work::{Hold, Locks, Reference, Scope, WorkKind};
use crate::telemetry::{AcquisitionOutcome, CallMetrics};

impl Locker {
    /// Returns the options for an acquisition that starts now, and waits up to `max_wait` for a held lock.
    pub(crate) fn waiting(&self, max_wait: Duration) -> AcquireOptions {
        self.context.options(max_wait)
    }

    /// Returns the options for an acquisition that gives up if the lock is held. Store errors are
    /// retried for up to `limit`, unless the store is already known to be down.
    pub(crate) fn skipping(&self, limit: Duration) -> AcquireOptions {
        if self.is_store_down() { self.waiting(Duration::ZERO).or_skip() } else { self.despite_outage(limit) }
    }

    /// Like [`skipping`](Self::skipping), but asks even a store that is known to be down.
    pub(crate) fn despite_outage(&self, limit: Duration) -> AcquireOptions {
        AcquireOptions { if_down: IfDown::Ask, ..self.waiting(limit).or_skip() }
    }

    /// Creates the scope of work that the running code starts under `holds`.
    pub(crate) fn scope<'a>(&self, kind: WorkKind, holds: impl IntoIterator<Item = &'a Arc<Hold>>) -> Scope {
        Scope::new(&self.context, holds, kind)
    }

    /// Acquires `key` for a public method, and counts that as a call.
    pub(crate) async fn run_call(
        &self,
        key: &LockKey,
        options: AcquireOptions,
    ) -> Result<Reference, AcquireError> {
        let mut call = CallMetrics::new(self.metrics(), options.arrived);
        let result = self.run_acquisition(key, options).await;
        options.count_call(&mut call, result.as_ref());
        result
    }

    /// Acquires all `keys`, and counts that as one call. Returns one lock for each distinct key,
    /// sorted by key. `outer_layers` has the locks that the caller's request already holds.
    pub(crate) async fn run_call_of_all(
        &self,
        keys: &[LockKey],
        options: AcquireOptions,
        outer_layers: &[Arc<Hold>],
    ) -> Result<Locks, AcquireError> {
        // A layer that only reuses the locks of an outer layer must not count the request again.
        if keys.is_empty() {
            return Ok(Locks::new());
        }
        let mut call = CallMetrics::new(self.metrics(), options.arrived);
        let holding = Holding { outer_layers, earlier_keys: None };
        let result = match keys {
            [key] => match self.acquire_holding(key, options, holding).await {
                Ok(lock) => Ok(Locks::from([lock])),
                Err(error) => Err(error.of_key(key)),
            },
            // Box the multi-key future so that single-key requests do not pay for its size.
            _ => Box::pin(several::acquire_all(self, keys, options, holding)).await,
        };
        options.count_call(&mut call, result.as_ref());
        result
    }

    /// Finds the lock of `key` among the `locks` that
    /// [`run_call_of_all`](Self::run_call_of_all) returned.
    pub(crate) fn lock_of<'a>(&self, key: &LockKey, locks: &'a [Reference]) -> Option<&'a Arc<Hold>> {
        let key = self.context.prefixed(key);
        let first = locks.partition_point(|lock| lock.hold().key().whole() < key.whole());
        let places =
            locks[first..].iter().map(Reference::hold).take_while(|hold| hold.key().whole() == key.whole());
        // An `at_most` key asks for any free place, so its lock may be held under a different key.
        // If there is no exact match, use the semaphore's last entry in `locks`: the lock for the
        // `at_most` key always comes after any places that were requested by number.
        places.clone().find(|hold| *hold.key() == key).or_else(|| places.last())
    }
}

impl AcquireOptions {
    /// Gives up if the lock is held, and counts that as skipped.
    pub(crate) fn or_skip(self) -> Self {
        Self { if_held: IfHeld::Skip, ..self }
    }

    /// Gives up if the lock is held, and reports no failure, because the caller tries again.
    pub(crate) fn or_stand_by(self) -> Self {
        Self { if_held: IfHeld::StandBy, ..self }
    }

    /// Counts the result of a call that had these options.
    pub(super) fn count_call<T>(&self, call: &mut CallMetrics<'_>, result: Result<&T, &AcquireError>) {
        match result {
            Err(error) if error.is_busy() && self.if_held == IfHeld::Skip => {
                call.end(AcquisitionOutcome::Skipped)
            }
            result => call.end_with(result),
        }
    }
}
