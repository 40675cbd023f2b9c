//! The interface through which held locks and waiting requests learn that their keys changed.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::Moment;
use crate::store::{Owned, OwnerToken, Ownership};

/// The pause between two rounds of rate-limited reads. A round reads each observer's key at most
/// once, so even endless change notifications cause at most ten such reads a second per observer.
pub(super) const PACED_EVERY: Duration = Duration::from_millis(100);
/// How many keys the watch reads in one round. The limit bounds the commands of a locker that
/// watches many keys.
const ROUND: usize = 16;

/// A waiting request or a held lock that needs to know the owner of a key. The background task
/// reads the key when the store reports a change, and passes the result to the observer.
pub(crate) trait Observer: Send + Sync + 'static {
    /// The key and token that the watch uses to query the lock's ownership.
    fn owned(&self) -> Owned<'_>;
    /// Overrides the token in [`owned`](Self::owned) for ownership queries. This is needed when the
    /// token can change, for example when a later request reuses this observer.
    fn token(&self) -> Option<OwnerToken> {
        None
    }
    /// Whether the request still waits for the lock, or still holds it. If not, the watch stops
    /// reading the key for this observer.
    fn is_interested(&self) -> bool;
    /// Notifies the observer that the store reported a change of its key. Returns how soon the key
    /// has to be read.
    fn reported(&self, now: Moment) -> Pace;
    /// Tells the observer who owns the key, after the watch has read it.
    fn found(&self, ownership: Ownership);
    /// The watch has closed, so changes of the key are no longer reported.
    fn unwatched(&self) {}
}

/// How soon the watch reads a key after the store reported a change of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Immediate,
    /// The read is deferred and rate-limited ([`PacedReads`]). Observers choose this when they get
    /// more change notifications than renewals and ownership changes can account for, because the
    /// reads themselves may be triggering the notifications.
    Paced,
}

/// The observers whose keys are read at a limited rate, so that a flood of reports causes no flood
/// of commands. Each observer is listed once, the oldest first.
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

    /// Removes and returns the observers whose keys are read now.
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
