//! How a call acquires several places (permits) of one `at_most` semaphore.
//!
//! Acquiring the places one by one would mean a new wait for each, because other requests keep
//! taking the remaining ones. Instead, the call waits for all places concurrently and keeps each
//! one that it gets, which makes later requests queue behind the call. Two such calls could each
//! get some places and deadlock. To prevent that, **a call may hold one place while waiting for
//! another only if it holds an extra lock, the [`GATE`].**

use std::convert::Infallible;
use std::ops::Range;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::{Refused, Several, may_pass, release};
use crate::error::LockError;
use crate::key::LockKey;
use crate::lock::engine::STEP_EVERY;
use crate::lock::work::HeldLock;

/// The place number used for the *gate*: an extra lock that lets only one call at a time wait for
/// several places of a semaphore. Without the gate, two calls could each get some of the places
/// and deadlock. Real places are numbered from 1.
const GATE: u8 = 0;

impl Several<'_> {
    /// Acquires the keys in the index range `group`. These are specific places of one semaphore,
    /// optionally followed by the semaphore's own key, which accepts any place.
    pub(super) async fn acquire_together(&self, group: Range<usize>) -> Result<(), Refused> {
        let group: Vec<_> = group.collect();
        // Store the internal gate lock with the call's other locks, so that it is released along
        // with them if this future stops being polled.
        let gate_index = self.keys.len();
        while let Some(gate) = self.acquire_gate(&group, gate_index).await? {
            let has_all = tokio::select! {
                biased;
                _ = gate.lost() => false,
                result = self.acquire_behind_gate(&group) => result.map(|()| true)?,
                never = check_at_intervals(&gate) => match never {},
            };
            // Succeed only if the release confirms that we still held the gate lock. A missing gate
            // suggests that Redis lost its data while we waited. The places that we acquired first
            // would then be gone too, although no loss has been reported yet.
            if has_all
                && let Some(gate) = self.locks.take([gate_index]).pop()
                && !matches!(gate.release().await, Err(LockError::Lost(_)))
            {
                return Ok(());
            }
            // The store has lost the gate lock, and probably the semaphore places too. Another
            // call may hold the gate now, so release the places and the gate, and start over.
            release(self.locks.take(group.iter().copied().chain([gate_index]))).await;
        }
        Ok(())
    }

    /// Acquires the gate lock, which a call must hold to wait for multiple places of a semaphore.
    /// Returns `None` if the gate is not needed because all places were acquired without waiting.
    async fn acquire_gate(&self, group: &[usize], gate_index: usize) -> Result<Option<HeldLock>, Refused> {
        // The gate lock only prevents deadlocks between waiting calls. If there is no time left to
        // wait, skip the gate and try each key once.
        let try_once = async || self.acquire_each(group, self.options.without_time()).await.map(|()| None);
        if !self.has_time() {
            return try_once().await;
        }
        let gate = self.keys[group[0]].prefixed.whole().place(GATE);
        let lock = match self.acquire_one(gate.clone(), self.try_only()).await {
            Err(error) if error.is_busy() => {
                // Another call holds the gate lock, but may need different places. Try each of our
                // places once before waiting for the gate.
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
                let held = HeldLock::watching(lock.hold());
                self.locks.put(gate_index, lock);
                Ok(Some(held))
            }
            // `max_wait` has elapsed, or too many calls are waiting for the gate lock. Try the
            // places one last time: they may be free, and if not, the error names a requested
            // place instead of the internal gate.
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
        // Acquire the `at_most` key last, because it takes any free place. If it went first, it
        // could take a place that the caller also requested by number.
        self.acquire_each(&limited, self.options).await
    }

    /// Keeps this call from overtaking requests that are already waiting for the semaphore.
    ///
    /// Requests for specific places bypass the semaphore's queue, so the call first queues for an
    /// arbitrary place. The call keeps that place if it is one of the requested ones (`named`),
    /// and releases it otherwise. The call skips this if the queue is empty, because later
    /// requests could take our places in the meantime.
    async fn let_earlier_requests_pass(&self, named: &[usize]) -> Result<(), Refused> {
        let mut wholes = named.iter().map(|index| self.keys[*index].prefixed.whole());
        let Some(limited) = wholes.find(|whole| whole.has_limit()) else { return Ok(()) };
        if !self.has_waiters(limited).await {
            return Ok(());
        }
        match self.acquire_one(limited.clone(), self.options).await {
            Ok(lock) => match named.iter().find(|index| self.keys[**index].prefixed == *lock.hold().key()) {
                Some(index) => self.locks.put(*index, lock),
                None => release(vec![lock]).await,
            },
            // Ignore this error. The specific places are tried next, and if that fails, the error
            // will name a key that the caller passed in.
            Err(error) if error.is_busy() => {}
            Err(error) => return Err(Refused { index: named[0], error }),
        }
        Ok(())
    }

    /// Whether a request in any process may be waiting for the semaphore `key`.
    async fn has_waiters(&self, key: &LockKey) -> bool {
        let engine = &self.locker.context.engine;
        if engine.table.has_waiter_for_limit(key) {
            return true;
        }
        // The wait queue is stored under a key that expires shortly after the last waiter leaves,
        // so it is enough to check whether that key exists.
        let queue = key.with_queue(|name| LockKey::stored(name.to_vec()));
        match queue.filter(|_| engine.store.has_queue()) {
            Some(queue) => matches!(self.locker.read(&queue).await, Ok(Some(_))),
            None => false,
        }
    }
}

/// Periodically checks that the gate lock is still held. On a store without change notifications, a
/// lost gate would otherwise go unnoticed until the next renewal, possibly after `max_wait` has
/// elapsed.
async fn check_at_intervals(gate: &HeldLock) -> Infallible {
    loop {
        sleep(STEP_EVERY).await;
        gate.hold().verify_token().await;
    }
}
