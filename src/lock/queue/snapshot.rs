//! What inspection sees of the queues.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{Head, QueueKey, Queues, Requester};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::keeper::Observer;
use crate::store::{Holder, OwnerToken};

/// A lock that this process holds.
pub(crate) trait LocalHolder: Observer {
    /// The holder, for requests that are refused.
    fn holder(&self) -> Holder;
    /// `None` if the lock is not held any more.
    fn snapshot(&self) -> Option<HeldSnapshot>;
    /// If the future of its release is no longer polled, lets the release continue in the background. Returns whether there is
    /// a release under way.
    fn ensure_release(self: Arc<Self>, now: Moment) -> bool;
}

/// A lock that was held when it was looked at.
#[derive(Clone, Debug)]
pub(crate) struct HeldSnapshot {
    /// The lock's name in metrics.
    pub(crate) lock: &'static str,
    pub(crate) key: LockKey,
    pub(crate) token: OwnerToken,
    /// The release was sent, and the store has not confirmed it.
    pub(crate) releasing: bool,
    pub(crate) held_for: Duration,
    pub(crate) remaining: Duration,
    pub(crate) fencing_token: Option<u64>,
    /// Renewals that have failed since the last successful one.
    pub(crate) failed_renewals: u32,
}

/// A request that was waiting when it was looked at.
#[derive(Clone, Debug)]
pub(crate) struct WaitingSnapshot {
    pub(crate) requester: Requester,
    pub(crate) key: LockKey,
    /// 0 for the head of the queue.
    pub(crate) position: usize,
    /// How often the store has refused it.
    pub(crate) refusals: u32,
}

impl Queues {
    /// The locks of this process that may be on this place. To be looked at outside the mutex.
    pub(crate) fn holders_of(&self, place: &LockKey) -> Vec<Weak<dyn LocalHolder>> {
        let key = QueueKey::new(place);
        let state = self.0.state.lock();
        let beside = state.held_beside.range((key.hash, 0)..=(key.hash, u64::MAX));
        let mut held: Vec<_> =
            beside.filter_map(|(_, id)| Some(state.unqueued.get(id)?.held.as_ref()?.1.clone())).collect();
        if let Some(queue) = state.queues.get(&key) {
            if let Head::Holding(holder) = &queue.head {
                held.push(Weak::clone(holder));
            }
            held.extend(queue.line.as_ref().and_then(|line| line.previous.clone()));
        }
        held
    }

    /// All requests that wait, and all locks that are held or were just released. The locks are to be looked at by the
    /// caller, outside the mutex.
    pub(crate) fn snapshot(&self) -> (Vec<WaitingSnapshot>, Vec<Weak<dyn LocalHolder>>) {
        let state = self.0.state.lock();
        let (mut waiting, mut held) = (Vec::new(), Vec::new());
        let mut waits = |requester, key: &LockKey, position, refusals| {
            waiting.push(WaitingSnapshot { requester, key: key.clone(), position, refusals });
        };
        for (QueueKey { key, .. }, queue) in &state.queues {
            match &queue.head {
                Head::Holding(holder) => held.push(Weak::clone(holder)),
                Head::Competing(head) => waits(head.requester, key, 0, head.refusals),
            }
            let Some(line) = &queue.line else { continue };
            held.extend(line.previous.clone());
            for (ahead, waiter) in line.waiters.values().enumerate() {
                waits(waiter.requester, key, ahead + 1, 0);
            }
        }
        for unqueued in state.unqueued.values() {
            match &unqueued.held {
                Some((_, holder)) => held.push(Weak::clone(holder)),
                None => waits(unqueued.requester, &unqueued.key.key, 0, 0),
            }
        }
        (waiting, held)
    }
}
