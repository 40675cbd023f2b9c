//! Snapshots of waiting requests and held locks, used by the inspection API and by graceful
//! shutdown. Held locks are returned as `Weak` references, which the caller upgrades after the
//! table's mutex is unlocked.

use std::collections::HashMap;

use super::key::TableKey;
use super::options::AcquireOptions;
use super::state::{Phase, Places};
use super::{AnyLease, ClaimId, Table};
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::store::{Holder, OwnerToken};

/// A snapshot of one waiting request, for the inspection API.
#[derive(Clone, Debug)]
pub(crate) struct WaitingSnapshot {
    pub(crate) options: AcquireOptions,
    pub(crate) key: LockKey,
    /// The request's 1-based position among local waiters for the same lock. 0 means that the
    /// request is currently trying to acquire the lock, or is receiving it through a handover.
    pub(crate) position: usize,
    /// How many of this request's acquire attempts have failed.
    pub(crate) refusals: u32,
}

/// What this process knows about the holder of a lock.
pub(crate) enum KnownHolder {
    Local(AnyLease),
    /// The store named this holder when it refused a local request.
    Reported(Holder),
}

impl Table {
    /// Returns a holder that the claim `id` is waiting for. Only the first waiter for a key asks the
    /// store, so the others rely on its refusal.
    pub(crate) fn known_holder(&self, id: &ClaimId) -> Option<KnownHolder> {
        let state = self.state.lock();
        let queue = state.queues.get(&id.key)?;
        let wants = queue.claims[queue.index_of(id.number)?].wants;
        let mut rivals = queue.claims.iter().filter(|claim| claim.competes_for(wants));
        if let Some(local) = rivals.clone().find(|claim| claim.has_lock()) {
            return local.holder.clone().map(KnownHolder::Local);
        }
        rivals.find_map(|claim| match claim.wait.as_ref()?.current_refusal()? {
            AcquireError::Contended(holder) => Some(KnownHolder::Reported(holder.clone())),
            _ => None,
        })
    }

    /// Finds the locally held lock with the given key (`place`) and token, if any.
    pub(crate) fn holder_with(&self, place: &LockKey, token: &OwnerToken) -> Option<AnyLease> {
        let key = TableKey::new(place.clone());
        let state = self.state.lock();
        // `place` may be the store's key name for one semaphore place, as given by the inspection
        // API. The table is indexed by the key of the whole semaphore, which cannot be derived from
        // that name. For such names, search every queue for the token.
        let others = place.is_named_as_place().then(|| state.queues.values());
        let queues = state.queues.get(&key).into_iter().chain(others.into_iter().flatten());
        queues.flat_map(|queue| &queue.claims).find(|claim| claim.token_state.token == *token)?.holder.clone()
    }

    /// Whether this process holds `key`, waits for it, or is releasing it.
    pub(crate) fn has(&self, key: &LockKey) -> bool {
        let key = TableKey::new(key.clone());
        self.state.lock().queues.contains_key(&key)
    }

    /// Whether a local request is waiting for a place of the semaphore `key`.
    pub(crate) fn has_waiter_for_limit(&self, key: &LockKey) -> bool {
        let key = TableKey::new(key.clone());
        let state = self.state.lock();
        let mut claims = state.queues.get(&key).into_iter().flat_map(|queue| &queue.claims);
        claims.any(|claim| claim.wait.is_some() && claim.wants.has_limit())
    }

    /// Returns all locks held by this process, including lost locks whose work is still running.
    pub(crate) fn holders(&self) -> Vec<AnyLease> {
        let state = self.state.lock();
        state
            .queues
            .values()
            .flat_map(|queue| &queue.claims)
            .filter_map(|claim| claim.holder.clone())
            .collect()
    }

    /// Returns the lock name and key of each finished request whose token is still being removed
    /// from the store.
    pub(crate) fn leftovers(&self) -> Vec<(&'static str, LockKey)> {
        let mut leftovers = Vec::new();
        for (key, queue) in &self.state.lock().queues {
            let claims = queue.claims.iter().filter(|claim| claim.ended_at.is_some());
            leftovers.extend(claims.map(|claim| (claim.lock, key.key.whole().clone())));
        }
        leftovers
    }

    /// A consistent snapshot of all waiting requests and all [`holders`](Self::holders).
    pub(crate) fn snapshot(&self) -> (Vec<WaitingSnapshot>, Vec<AnyLease>) {
        let state = self.state.lock();
        let mut waiting = Vec::new();
        let mut held = Vec::new();
        for (TableKey { key, .. }, queue) in &state.queues {
            let mut waiters = HashMap::new();
            for claim in &queue.claims {
                held.extend(claim.holder.clone());
                let Some(wait) = claim.wait.as_ref().filter(|_| claim.ended_at.is_none()) else {
                    continue;
                };
                let mut position = 0;
                if claim.phase == Phase::Waiting {
                    position = *waiters.entry(claim.wants).and_modify(|count| *count += 1).or_insert(1);
                }
                let key = match claim.wants {
                    Places::Only(place) if place != 1 => key.whole().place(place),
                    _ => key.whole().clone(),
                };
                waiting.push(WaitingSnapshot {
                    options: wait.options,
                    key,
                    position,
                    refusals: wait.refusals,
                });
            }
        }
        (waiting, held)
    }
}
