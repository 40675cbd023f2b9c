//! How a call acquires several places (permits) of one `at_most` semaphore.
//!
//! If the call acquired the places one by one, it would wait for a holder each time, because other
//! requests keep taking the remaining places. It therefore waits for all of them concurrently, and
//! keeps each one that it gets, so that later requests wait for it. Two such calls could each get
//! some places and deadlock. To prevent that, **a call may hold one place while it waits for
//! another only if it holds an extra lock, the [`GATE`].**

use std::convert::Infallible;
use std::ops::Range;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::{Refused, Several, may_pass, release};
use crate::error::LockError;
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::lock::hold::HeldLock;
use crate::lock::table::STEP_EVERY;

/// The permit number reserved for the gate lock; real semaphore permits are numbered from 1. A call
/// holds the gate while waiting for several permits, only to prevent deadlocks.
const GATE: u8 = 0;

impl Several<'_> {
    /// Acquires the keys with these indexes. They are specific places (permits) of one semaphore,
    /// optionally followed by the key that accepts any place.
    pub(super) async fn acquire_together(&self, group: Range<usize>) -> Result<(), Refused> {
        let group: Vec<_> = group.collect();
        // The gate lock is stored with the call's other locks, although the caller never gets it.
        // That way it is released too if the call's future is no longer polled.
        let gate_index = self.keys.len();
        while let Some(gate) = self.acquire_gate(&group, gate_index).await? {
            let has_all = tokio::select! {
                biased;
                _ = gate.lost() => false,
                result = self.acquire_behind_gate(&group) => result.map(|()| true)?,
                never = check_at_intervals(&gate) => match never {},
            };
            // Release the gate lock, and use the result to verify that it was still held. If Redis
            // loses its data, the call can acquire the remaining permits before learning that its
            // earlier locks are gone.
            if has_all
                && let Some(gate) = self.locks.take([gate_index]).pop()
                && !matches!(gate.release().await, Err(LockError::Lost(_)))
            {
                return Ok(());
            }
            // The store has lost the gate lock, and probably the semaphore permits too. Another
            // call may hold the gate now, so release the permits and the gate, and start over.
            release(self.locks.take(group.iter().copied().chain([gate_index]))).await;
        }
        Ok(())
    }

    /// Acquires the gate: the lock that allows a call to wait for several places (permits) of a
    /// semaphore. Returns `None` if the call acquired all its places without waiting, and so needs
    /// no gate.
    async fn acquire_gate(&self, group: &[usize], gate_index: usize) -> Result<Option<HeldLock>, Refused> {
        // The gate lock only prevents deadlocks between waiting calls. A call that has no time left
        // to wait skips it, and tries each key once.
        let try_once = async || self.acquire_each(group, self.options.without_time()).await.map(|()| None);
        if !self.has_time() {
            return try_once().await;
        }
        let gate = self.keys[group[0]].prefixed.whole().place(GATE);
        let lock = match self.acquire_one(gate.clone(), self.try_only()).await {
            Err(error) if error.is_busy() => {
                // The call that holds the gate lock may want different places (permits), so try
                // each of ours once before waiting for that lock.
                if self.acquire_each(group, self.try_only()).await.is_ok() {
                    return Ok(None);
                }
                release(self.locks.take(group.iter().copied())).await;
                self.acquire_one(gate, self.options).await
            }
            Err(error) if may_pass(&error) => self.acquire_one(gate, self.options).await,
            result => result,
        };
        match lock {
            Ok(lock) => {
                let held = lock.held().clone();
                self.locks.put(gate_index, lock);
                Ok(Some(held))
            }
            // `max_wait` has elapsed, or too many calls are waiting for the gate lock. Try the
            // permits one last time: they may be free, and if not, the error names a requested
            // permit instead of the internal gate.
            Err(error) if error.is_busy() => try_once().await,
            Err(error) => Err(Refused { index: group[0], error }),
        }
    }

    async fn acquire_behind_gate(&self, group: &[usize]) -> Result<(), Refused> {
        let (limited, named): (Vec<_>, Vec<_>) =
            group.iter().partition(|index| self.keys[**index].prefixed.has_limit());
        self.let_earlier_requests_pass(&named).await?;
        let missing = named.iter().filter(|index| !self.locks.has(**index));
        let mut acquiring: FuturesUnordered<_> =
            missing.map(|index| self.acquire_key(*index, self.options)).collect();
        while let Some(result) = acquiring.next().await {
            result?;
        }
        // Acquire the semaphore's own key last. It accepts any free place (permit), so it could
        // otherwise take a specific place that the caller also listed.
        self.acquire_each(&limited, self.options).await
    }

    /// Lets earlier requests go first by joining the semaphore's general wait queue. The resulting
    /// permit is kept if it is in `named`. Specific permits have separate queues, so without this
    /// step the call would overtake earlier requests. The step is skipped if no request is waiting,
    /// because a later request could take a freed permit in the meantime.
    async fn let_earlier_requests_pass(&self, named: &[usize]) -> Result<(), Refused> {
        let mut wholes = named.iter().map(|index| self.keys[*index].prefixed.whole());
        let Some(limited) = wholes.find(|whole| whole.has_limit()) else { return Ok(()) };
        if !self.has_waiters(limited).await {
            return Ok(());
        }
        match self.acquire_one(limited.clone(), self.options).await {
            Ok(lock) => match named.iter().find(|index| self.keys[**index].prefixed == *lock.held().key()) {
                Some(index) => self.locks.put(*index, lock),
                None => release(vec![lock]).await,
            },
            // Ignore this error. The specific permits are tried next, and if that fails, the error
            // will name a key that the caller passed in.
            Err(error) if error.is_busy() => {}
            Err(error) => return Err(Refused { index: named[0], error }),
        }
        Ok(())
    }

    /// Whether requests of this process or of others may be waiting for the semaphore `key`.
    async fn has_waiters(&self, key: &LockKey) -> bool {
        let LockContext { engine, settings, .. } = &*self.locker.context;
        if engine.table.has_waiter_for_limit(key) {
            return true;
        }
        // The queue is a key of the store that expires shortly after its last waiter has left.
        let queue = key.with_queue(|name| LockKey::stored(name.to_vec()));
        match queue.filter(|_| engine.store.has_queue()) {
            Some(queue) => {
                matches!(engine.store.holder(&queue, settings.command_timeout()).await, Ok(Some(_)))
            }
            None => false,
        }
    }
}

/// Periodically checks that the gate lock is still held. On a store that does not report key
/// changes, the call would otherwise learn of its loss only at the next renewal, which can be after
/// `max_wait`.
async fn check_at_intervals(gate: &HeldLock) -> Infallible {
    loop {
        sleep(STEP_EVERY).await;
        gate.hold().verify_token().await;
    }
}
