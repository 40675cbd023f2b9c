//! The interface through which held locks and waiting requests learn that their keys changed.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::Moment;
use crate::store::{Owned, OwnerToken, Ownership};

/// The pause between two rounds of rate-limited reads. A round reads each observer's key at most
/// once, so even endless change notifications cause at most ten such reads a second per observer.
pub(super) const PACED_EVERY: Duration = Duration::from_millis(100);
/// The maximum number of keys per round of rate-limited reads. This caps the command rate
/// regardless of how many keys are watched.
const ROUND: usize = 16;

/// A waiting request or a held lock that needs to know the owner of a key. The background task
/// reads the key when the store reports a change, and passes the result to the observer.
pub(crate) trait Observer: Send + Sync + 'static {
    /// The key to read, and the token to compare with the key's value.
    fn owned(&self) -> Owned<'_>;
    /// Overrides the token in [`owned`](Self::owned) for ownership queries. This is needed when the
    /// token can change, for example when a later request reuses this observer.
    fn token(&self) -> Option<OwnerToken> {
        None
    }
    /// Whether the request is still waiting for or holding the lock. Once this returns `false`, the
    /// key is no longer read for this observer.
    fn is_interested(&self) -> bool;
    /// Called when the store reports that the observed key changed. Returns how urgently the key
    /// should be re-read.
    fn on_notification(&self, now: Moment) -> Pace;
    /// Called with the key's current ownership after each successful read.
    fn found(&self, ownership: Ownership);
    /// Called when the watch closes, meaning that changes to the key are no longer reported.
    fn unwatched(&self) {}
}

/// How urgently a key is re-read after a change notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Immediate,
    /// The read is deferred and rate-limited ([`PacedReads`]). An observer chooses this when it
    /// gets suspiciously many notifications. The reads themselves may be causing them, so reading
    /// immediately could loop forever.
    Paced,
}

/// A FIFO queue of observers waiting for a rate-limited read, without duplicates. The rate limit
/// keeps a flood of change notifications from causing a flood of commands.
#[derive(Default)]
pub(super) struct PacedReads {
    waiting: VecDeque<Weak<dyn Observer>>,
    addresses: HashSet<usize>,
    next_at: Moment,
}

impl PacedReads {
    pub(super) fn add(&mut self, observer: &Arc<dyn Observer>) {
        if self.addresses.insert(Arc::as_ptr(observer).addr()) {
            self.waiting.push_back(Arc::downgrade(observer));
        }
    }

    /// When the next key may be read. `None` if no observer is waiting for a read.
    pub(super) fn due_at(&self) -> Option<Moment> {
        (!self.waiting.is_empty()).then_some(self.next_at)
    }

    /// Dequeues the next batch of observers whose keys should be read.
    pub(super) fn take_round(&mut self, now: Moment) -> Vec<Arc<dyn Observer>> {
        self.next_at = now + PACED_EVERY;
        let mut round = Vec::new();
        while round.len() < ROUND
            && let Some(observer) = self.waiting.pop_front()
        {
            self.addresses.remove(&observer.as_ptr().addr());
            round.extend(interested(&observer));
        }
        round
    }
}

pub(super) fn interested(observer: &Weak<dyn Observer>) -> Option<Arc<dyn Observer>> {
    observer.upgrade().filter(|observer| observer.is_interested())
}
