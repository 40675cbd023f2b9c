//! Wakes a waiting request when one of its keys changes in the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::observer::PACED_EVERY;
use super::{Background, Observer, Pace};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::{Owned, OwnerToken, Ownership};

/// The initial number of change notifications per key that cause an immediate read. Later reads are
/// rate-limited until the request sees a new holder. Four covers normal activity: a renewal, a
/// release and an acquisition cause one notification each. Many more are probably spurious.
const FREE_NOTIFICATIONS: u32 = 4;
/// Replaces `FREE_NOTIFICATIONS` as the number of immediate reads once the lock is seen changing hands.
/// The count is refilled only at the request's next attempt, up to 0.5 s later. A new holder every
/// millisecond, at two notifications each, would use 1,000 reads in that time.
const FREE_WHILE_BUSY: u32 = 1024;

/// Wakes a waiting request when one of its requested keys changes in the store. The keys are
/// watched until this value is dropped.
pub(crate) struct Wakeups {
    signals: Arc<Signals>,
    places: Vec<Arc<Place>>,
}

/// State shared between a waiting request and the background task that watches the request's keys.
struct Signals {
    /// The currently waiting request's token. Finding this token in a watched key means that the
    /// previous holder passed the lock to this request.
    token: Mutex<OwnerToken>,
    free: Notify,
    notifier: Notify,
    /// The number of change notifications received since the request's last attempt.
    notifications: AtomicU32,
    /// How many more change notifications trigger an immediate read of the key. At zero, reads are
    /// rate-limited. `note_holder` refills the count when the request sees a new holder.
    free_notifications: AtomicU32,
    is_offered: AtomicBool,
}

struct Place {
    key: LockKey,
    token: OwnerToken,
    timeout: Duration,
    state: Mutex<Known>,
    /// When the last change notification for this key arrived.
    notified_at: Mutex<Moment>,
    signals: Arc<Signals>,
}

/// The last known state of a key that a request is waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Known {
    Unwatched,
    /// A subscription was requested, but the key has not been read yet.
    Nothing,
    Taken,
    Free,
}

impl Wakeups {
    pub(crate) fn new(key: &LockKey, token: &OwnerToken, timeout: Duration) -> Self {
        let places = key.places();
        let signals = Arc::new(Signals {
            token: Mutex::new(token.clone()),
            free: Notify::new(),
            notifier: Notify::new(),
            notifications: AtomicU32::new(0),
            free_notifications: AtomicU32::new(
                FREE_NOTIFICATIONS * u32::from(key.limit().map_or(1, Into::<u8>::into)),
            ),
            is_offered: AtomicBool::new(false),
        });
        let place = |key| {
            let state = Mutex::new(Known::Unwatched);
            Arc::new(Place {
                key,
                token: token.clone(),
                timeout,
                state,
                notified_at: Mutex::default(),
                signals: Arc::clone(&signals),
            })
        };
        Self { places: places.into_iter().map(place).collect(), signals }
    }

    /// Transfers a finished request's subscriptions to the next request, identified by `token`, to
    /// avoid subscribing to the same keys again.
    pub(crate) fn of(self, token: &OwnerToken) -> Self {
        *self.signals.token.lock() = token.clone();
        self
    }

    /// Starts watching every requested key that is not currently being watched.
    pub(crate) fn watch(&self, background: &Background) {
        for place in self.places.iter().filter(|place| *place.state.lock() == Known::Unwatched) {
            *place.state.lock() = Known::Nothing;
            background.watch(Arc::clone(place) as _);
        }
    }

    /// Notified when a read finds that a requested lock is free or has been passed to this request.
    pub(crate) fn free(&self) -> &Notify {
        &self.signals.free
    }

    /// Notified as soon as a change notification arrives, without waiting for the key to be read.
    /// Also notified when the watch closes.
    pub(crate) fn notifier(&self) -> &Notify {
        &self.signals.notifier
    }

    /// The number of key changes that were reported since [`forget`](Self::forget).
    pub(crate) fn notifications(&self) -> u32 {
        self.signals.notifications.load(Ordering::Acquire)
    }

    /// Whether the previous holder has passed the lock to this request since the last call to
    /// [`forget`](Self::forget). This is detected by finding the request's own token in a watched
    /// key.
    pub(crate) fn is_offered(&self) -> bool {
        self.signals.is_offered.load(Ordering::Acquire)
    }

    /// Resets the notification count and the `is_offered` flag. Call this before each attempt: the
    /// attempt's reply will reflect all earlier changes, so those changes must not trigger another
    /// retry.
    pub(crate) fn forget(&self) {
        self.signals.notifications.store(0, Ordering::Release);
        self.signals.is_offered.store(false, Ordering::Release);
    }

    /// Adjusts how many more notifications cause an immediate read before rate limiting starts.
    ///
    /// A new holder (`has_changed`) shows that the notifications are real, so the count is
    /// refilled. An unchanged holder suggests that they are spurious, so the count is divided by
    /// four, down to a small minimum. The drop is gradual because a busy lock can also show the
    /// same holder twice, and delayed reads would miss the brief moments when it is free.
    pub(crate) fn note_holder(&self, has_changed: bool) {
        let few = FREE_NOTIFICATIONS * u32::try_from(self.places.len()).unwrap_or(1);
        let free_notifications = &self.signals.free_notifications;
        if has_changed {
            free_notifications.store(FREE_WHILE_BUSY, Ordering::Relaxed);
        } else {
            free_notifications
                .fetch_min(few.max(free_notifications.load(Ordering::Relaxed) / 4), Ordering::Relaxed);
        }
    }

    pub(crate) fn is_any_free(&self) -> bool {
        self.places.iter().any(|place| *place.state.lock() == Known::Free)
    }

    /// Whether all requested keys are watched and known to be locked, in which case the request
    /// does not need to poll.
    pub(crate) fn all_taken(&self) -> bool {
        self.places.iter().all(|place| *place.state.lock() == Known::Taken)
    }
}

impl Observer for Place {
    fn owned(&self) -> Owned<'_> {
        Owned::new(&self.key, &self.token, self.timeout)
    }

    fn token(&self) -> Option<OwnerToken> {
        Some(self.signals.token.lock().clone())
    }

    fn is_interested(&self) -> bool {
        true
    }

    fn on_notification(&self, now: Moment) -> Pace {
        let Signals { notifications, notifier, free_notifications, .. } = &*self.signals;
        notifications.fetch_add(1, Ordering::AcqRel);
        notifier.notify_one();
        // Some servers send a change notification whenever a key is read, which would cause an
        // endless loop of reads. A notification that follows a quiet period cannot be part of such
        // a loop, so it is exempt from the rate limit.
        let last = std::mem::replace(&mut *self.notified_at.lock(), now);
        if now.since(last) >= PACED_EVERY * 2 {
            return Pace::Immediate;
        }
        match free_notifications.try_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1))
        {
            Ok(_) => Pace::Immediate,
            Err(_) => Pace::Paced,
        }
    }

    fn found(&self, ownership: Ownership) {
        let mut state = self.state.lock();
        // A read's reply can arrive after the watch connection has closed. Keep the `Unwatched`
        // state in that case. Otherwise, the request would wait for notifications that never come,
        // and `Wakeups::watch` would not resubscribe to this key.
        if *state != Known::Unwatched {
            *state = if ownership == Ownership::Free { Known::Free } else { Known::Taken };
        }
        drop(state);
        if ownership == Ownership::Ours {
            self.signals.is_offered.store(true, Ordering::Release);
        }
        if ownership != Ownership::Other {
            self.signals.free.notify_one();
        }
    }

    fn unwatched(&self) {
        *self.state.lock() = Known::Unwatched;
        self.signals.notifier.notify_one();
    }
}
