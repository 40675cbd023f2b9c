//! Tells a claim that the store has refused what happens to the places of its key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Keeper, Observer};
use crate::key::LockKey;
use crate::store::{Owned, OwnerToken, Ownership};

/// The places are watched as long as this exists.
pub(crate) struct WakeUps {
    news: Arc<News>,
    places: Vec<Arc<Place>>,
}

/// Shared by the claim, which waits, and the background task, which watches.
struct News {
    /// Of the claim that has the wake-ups now.
    token: Mutex<OwnerToken>,
    free: Notify,
    reported: Notify,
    reports: AtomicU32,
    is_offered: AtomicBool,
}

struct Place {
    key: LockKey,
    token: OwnerToken,
    timeout: Duration,
    /// The store will report the next change.
    is_watched: AtomicBool,
    /// Some token holds it, or none, by the last answer. Both are `false` before the first one.
    is_taken: AtomicBool,
    is_free: AtomicBool,
    news: Arc<News>,
}

impl WakeUps {
    pub(crate) fn new(key: &LockKey, token: &OwnerToken, timeout: Duration) -> Self {
        let news = Arc::new(News {
            token: Mutex::new(token.clone()),
            free: Notify::new(),
            reported: Notify::new(),
            reports: AtomicU32::new(0),
            is_offered: AtomicBool::new(false),
        });
        let place = |key| {
            let [is_watched, is_taken, is_free] = [false; 3].map(AtomicBool::new);
            let (token, news) = (token.clone(), Arc::clone(&news));
            Arc::new(Place { key, token, timeout, is_watched, is_taken, is_free, news })
        };
        Self { places: key.places().into_iter().map(place).collect(), news }
    }

    /// The same watches for another claim.
    pub(crate) fn of(self, token: &OwnerToken) -> Self {
        *self.news.token.lock() = token.clone();
        self
    }

    /// Watches the places that are not watched.
    pub(crate) fn watch(&self, keeper: &Keeper) {
        for place in self.places.iter().filter(|place| !place.is_watched.swap(true, Ordering::AcqRel)) {
            keeper.watch(Arc::clone(place) as _);
        }
    }

    /// Notified when a place was found free or offered.
    pub(crate) fn free(&self) -> &Notify {
        &self.news.free
    }

    /// Notified when the store reports a change, before the key is read, and when a watch ends.
    pub(crate) fn reported(&self) -> &Notify {
        &self.news.reported
    }

    /// The changes that were reported since [`forget`](Self::forget).
    pub(crate) fn reports(&self) -> u32 {
        self.news.reports.load(Ordering::Acquire)
    }

    /// Whether a place was found to contain the claim's token since [`forget`](Self::forget).
    pub(crate) fn is_offered(&self) -> bool {
        self.news.is_offered.load(Ordering::Acquire)
    }

    /// To be called before an attempt, which sees all earlier changes.
    pub(crate) fn forget(&self) {
        self.news.reports.store(0, Ordering::Release);
        self.news.is_offered.store(false, Ordering::Release);
    }

    pub(crate) fn is_any_free(&self) -> bool {
        self.places.iter().any(|place| place.is_free.load(Ordering::Acquire))
    }

    /// Whether every place is known to be taken, and its next change will be reported.
    pub(crate) fn all_taken(&self) -> bool {
        let is_taken = |place: &Arc<Place>| {
            place.is_watched.load(Ordering::Acquire) && place.is_taken.load(Ordering::Acquire)
        };
        self.places.iter().all(is_taken)
    }
}

impl Observer for Place {
    fn owned(&self) -> Owned<'_> {
        Owned::new(&self.key, &self.token, self.timeout)
    }

    fn token(&self) -> Option<OwnerToken> {
        Some(self.news.token.lock().clone())
    }

    fn is_interested(&self) -> bool {
        true
    }

    fn asks_after_report(&self) -> bool {
        self.news.reports.fetch_add(1, Ordering::AcqRel);
        self.news.reported.notify_one();
        true
    }

    fn found(&self, ownership: Ownership) {
        self.is_taken.store(ownership != Ownership::Free, Ordering::Release);
        self.is_free.store(ownership == Ownership::Free, Ordering::Release);
        if ownership == Ownership::Ours {
            self.news.is_offered.store(true, Ordering::Release);
        }
        if ownership != Ownership::Other {
            self.news.free.notify_one();
        }
    }

    fn unwatched(&self) {
        self.is_watched.store(false, Ordering::Release);
        self.is_taken.store(false, Ordering::Release);
        self.news.reported.notify_one();
    }
}
