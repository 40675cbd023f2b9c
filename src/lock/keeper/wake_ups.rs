//! Wakes the request that competes with other processes when the lock becomes free.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Keeper, Observer};
use crate::key::LockKey;
use crate::store::{Owned, OwnerToken, Ownership};

/// The wake-ups of all places of a key. They share one [`Notify`].
#[derive(Clone, Debug)]
pub(crate) struct WakeUps(Arc<Places>);

#[derive(Debug)]
struct Places {
    free: Arc<Notify>,
    places: Vec<Arc<WakeUp>>,
}

impl WakeUps {
    pub(crate) fn new(key: &LockKey, token: &OwnerToken, timeout: Duration) -> Self {
        let free = Arc::new(Notify::new());
        // The next request of the line keeps those of a key with a limit, so no request may find its own token.
        let token = if key.has_limit() { OwnerToken::random() } else { token.clone() };
        let wake_up = |place| {
            Arc::new(WakeUp {
                key: place,
                token: token.clone(),
                timeout,
                is_watched: AtomicBool::new(false),
                is_taken: AtomicBool::new(false),
                free: Arc::clone(&free),
            })
        };
        let places = key.places().into_iter().map(wake_up).collect();
        Self(Arc::new(Places { free, places }))
    }

    /// Notified when a place may be free.
    pub(crate) fn free(&self) -> &Notify {
        &self.0.free
    }

    /// Watches the places that are not watched.
    pub(crate) fn watch(&self, keeper: &Keeper) {
        for place in self.0.places.iter().filter(|place| !place.is_watched.swap(true, Ordering::AcqRel)) {
            keeper.watch(Arc::clone(place) as _);
        }
    }

    /// Whether an attempt would fail, because every place is known to be taken.
    pub(crate) fn all_taken(&self) -> bool {
        let is_taken = |place: &Arc<WakeUp>| {
            place.is_watched.load(Ordering::Acquire) && place.is_taken.load(Ordering::Acquire)
        };
        self.0.places.iter().all(is_taken)
    }
}

/// Shared by the request, which waits, and the background task, which watches the key.
#[derive(Debug)]
struct WakeUp {
    key: LockKey,
    token: OwnerToken,
    timeout: Duration,
    /// The store will report the next change.
    is_watched: AtomicBool,
    /// Another request holds the lock, by the last report.
    is_taken: AtomicBool,
    /// Notified when the lock was found free.
    free: Arc<Notify>,
}

impl Observer for WakeUp {
    fn owned(&self) -> Owned<'_> {
        Owned::new(&self.key, &self.token, self.timeout)
    }

    fn is_interested(&self) -> bool {
        true
    }

    fn found(&self, ownership: Ownership) {
        let is_taken = ownership == Ownership::Other;
        self.is_taken.store(is_taken, Ordering::Release);
        if !is_taken {
            self.free.notify_one();
        }
    }

    fn unwatched(&self) {
        self.is_watched.store(false, Ordering::Release);
    }
}
