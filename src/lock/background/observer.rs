//! What the watch needs from a held lock or a waiting request.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::Moment;
use crate::store::{Owned, OwnerToken, Ownership};

/// Paced looks are sent in rounds, with this pause between them. So a server that reports changes
/// without end gets ten further commands a second for each observer.
pub(super) const PACED_EVERY: Duration = Duration::from_millis(100);
/// The highest number of looks in one round. That bounds the commands of a locker with many observers.
const ROUND: usize = 16;

/// Wants to know who owns a key. A *look* is one question of the watch about that.
pub(crate) trait Observer: Send + Sync + 'static {
    /// The lock that the store is asked about.
    fn owned(&self) -> Owned<'_>;
    /// Replaces the token of [`owned`](Self::owned), for an observer whose token changes.
    fn token(&self) -> Option<OwnerToken> {
        None
    }
    /// Whether the observer still wants to know.
    fn is_interested(&self) -> bool;
    /// The store has reported a change of the key. Returns how soon the watch has to look.
    fn reported(&self, now: Moment) -> Pace;
    /// Receives the answer to a look.
    fn found(&self, ownership: Ownership);
    /// The watch has closed, so changes of the key are no longer reported.
    fn unwatched(&self) {}
}

/// How soon a look follows a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    AtOnce,
    /// The last reports have shown no new holder, so the look waits in [`PacedLooks`].
    Paced,
}

/// The observers whose looks are paced, each once, oldest first.
#[derive(Default)]
pub(super) struct PacedLooks {
    waiting: VecDeque<Weak<dyn Observer>>,
    addresses: HashSet<usize>,
    next_at: Moment,
}

impl PacedLooks {
    pub(super) fn add(&mut self, observer: &Arc<dyn Observer>) {
        if self.addresses.insert(Arc::as_ptr(observer).addr()) {
            self.waiting.push_back(Arc::downgrade(observer));
        }
    }

    /// When the next look is due, if one waits.
    pub(super) fn due_at(&self) -> Option<Moment> {
        (!self.waiting.is_empty()).then_some(self.next_at)
    }

    /// Takes the observers of the next round.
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
