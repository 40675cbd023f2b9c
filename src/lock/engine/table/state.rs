//! The table's entry for one request (claim) on one key.

use std::num::NonZeroU8;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Notify;

use super::options::{AcquireOptions, IfHeld, POLL_TOLERANCE};
use super::token_state::TokenState;
use super::{AnyLease, Sequence, Update};
use crate::clock::{Moment, OptionalMoment};
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::background::Wakeups;
use crate::store::{Holder, OwnerToken};

pub(super) struct ClaimState {
    /// Distinguishes this entry from the other entries for the same key.
    pub(super) number: Sequence,
    /// When the request ended, if its token is still being removed in the background. Requests with
    /// a higher sequence number arrived afterwards, and may have to wait for the removal.
    pub(super) ended_at: Option<Sequence>,
    pub(super) token_state: Arc<TokenState>,
    /// The lock's name in metrics and logs.
    pub(super) lock: &'static str,
    pub(super) wants: Places,
    /// The number of the semaphore place that the store granted, or 1 for an ordinary lock.
    pub(super) place: Option<u8>,
    pub(super) phase: Phase,
    /// Present only while the lock is being acquired. Boxed to keep entries for held locks small.
    pub(super) wait: Option<Box<WaitState>>,
    /// The held lock. It is set when the lock is granted, and stays set if the lock is lost. It is
    /// cleared when the work has ended and only the token's cleanup remains.
    pub(super) holder: Option<AnyLease>,
    /// The end of the `hold_at_least` period, if a cleanup still has to store that period.
    pub(super) cooldown_end: OptionalMoment,
    /// Whether this leftover's release found no connection to the store. New requests for the key
    /// then skip their usual wait for that release, so that they fail as quickly as others in an
    /// outage. If the store answers again and the leftover blocks an attempt, the flag is cleared,
    /// and they wait.
    pub(super) is_removal_skipped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The request is queued behind another local request and sends no commands. Its token is not
    /// in the store.
    Waiting,
    /// The local lock holder has sent a command to hand the lock over to this request, and the
    /// store has not replied yet.
    Receiving,
    /// The request is sending attempts to the store, or is about to accept a lock that was handed
    /// over to it.
    Attempting,
    Holding,
    /// The work has finished, and the release is pending or in flight. If `pauses` is set, this
    /// process then backs off briefly so that other processes can acquire the lock.
    Releasing {
        pauses: bool,
    },
    /// A background cleanup is removing the token. The next request for the key waits for the
    /// removal.
    CleaningUp,
    /// The token may stay in the store for a long time, so the next request for the key does not
    /// wait for its removal. A lost lock is in this phase while its work still runs.
    AwaitingExpiry,
}

/// Which of a key's semaphore permits (*places*) a request will accept. A key with an `at_most`
/// limit has several places, and an ordinary key has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Places {
    /// The request accepts only the place with this number. An ordinary lock is treated as place
    /// 1.
    Only(u8),
    /// The request accepts any place of a semaphore with this `at_most` limit.
    AtMost(NonZeroU8),
}

/// The state of a request that is still acquiring its lock.
pub(super) struct WaitState {
    pub(super) options: AcquireOptions,
    /// When this request entered the table, last restarted or met a leftover, as a sequence number.
    /// This request waits for the pending releases of requests that ended before that point.
    pub(super) token_since: Sequence,
    /// The wait for those releases ends one [`AcquireOptions::overtime`] after this time.
    pub(super) awaits_removals_from: Moment,
    /// When the attempt that is in flight was sent.
    pub(super) sent_at: OptionalMoment,
    pub(super) releases: Option<Box<Releases>>,
    /// Whether this request is counted as a waiter, against the limit `max_waiters`.
    pub(super) is_admitted: bool,
    /// The time by which the request's future must be polled again, or the request counts as
    /// unpolled. See [`POLL_TOLERANCE`]. While a lock is being handed over to the request (`Receiving`),
    /// this is the deadline for the handover's result instead.
    pub(super) unpolled_from: Moment,
    /// The latest reason why the lock was unavailable. Requests behind this one that cannot wait
    /// may fail with this error, without contacting the store.
    ///
    /// The error usually comes from the last attempt of this request or of the one before it. After
    /// a local release or handover, it is set to "held in this process", which keeps new requests
    /// from jumping the queue until this request has sent its attempt.
    pub(super) refusal: Option<AcquireError>,
    pub(super) refusals: u32,
    /// This process may have released the lock since the last attempt was sent, so `refusal` may no
    /// longer apply.
    pub(super) is_refusal_outdated: bool,
    /// The send time of the command that handed the lock over to this request, if any. The request
    /// accepts the lock the next time it is polled.
    pub(super) handed_over_at: Option<Moment>,
    /// Wakes the request's task. Present only while the task is waiting.
    pub(super) waker: Option<Arc<Notify>>,
    /// Whether this request is waiting for an earlier request's token to be removed (rule 3 in
    /// `mod.rs`). If so, it must be woken whenever a claim leaves the queue.
    pub(super) awaits_removal: bool,
    /// Whether this request has already slept briefly to let older, unpolled requests resume. The
    /// request sleeps only once, and then overtakes any that are still not being polled (rule 4 in
    /// `mod.rs`).
    pub(super) has_yielded: bool,
    /// Subscriptions to changes of a semaphore's keys. The previous request left them here when it
    /// acquired a place, so that this request does not have to subscribe again.
    pub(super) wakeups: Option<Wakeups>,
}

/// The releases that were pending when an attempt was sent. That attempt treats their tokens as
/// [leftovers](super::leftovers).
#[derive(Default)]
pub(super) struct Releases {
    pub(super) tokens: Vec<OwnerToken>,
    /// The request has already waited in vain for the removal of a token that may hold the lock.
    pub(super) is_removal_stuck: bool,
    /// The request has not waited for a removal that got no connection.
    pub(super) has_skipped_removal: bool,
}

impl Places {
    pub(super) fn of(key: &LockKey) -> Self {
        key.limit().map_or_else(|| Self::Only(key.place_number()), Self::AtMost)
    }

    /// Builds the key to send to the store: either a specific semaphore place's key, or `key` with
    /// its `at_most` limit.
    pub(super) fn key(self, key: &LockKey) -> LockKey {
        match self {
            Self::Only(place) => key.whole().place(place),
            Self::AtMost(limit) => key.whole().clone().at_most(limit),
        }
    }

    pub(super) fn has_limit(self) -> bool {
        matches!(self, Self::AtMost(_))
    }

    pub(super) fn range(self) -> RangeInclusive<u8> {
        match self {
            Self::Only(place) => place..=place,
            Self::AtMost(limit) => 1..=limit.get(),
        }
    }
}

impl ClaimState {
    pub(super) fn new(
        number: Sequence,
        token_state: Arc<TokenState>,
        wants: Places,
        options: &AcquireOptions,
    ) -> Self {
        let wait = WaitState {
            options: *options,
            token_since: number,
            awaits_removals_from: options.since,
            sent_at: OptionalMoment::NONE,
            releases: None,
            is_admitted: false,
            unpolled_from: options.since,
            refusal: None,
            refusals: 0,
            is_refusal_outdated: false,
            handed_over_at: None,
            waker: None,
            awaits_removal: false,
            has_yielded: false,
            wakeups: None,
        };
        Self {
            number,
            ended_at: None,
            token_state,
            lock: options.lock,
            wants,
            place: None,
            phase: Phase::Waiting,
            wait: Some(Box::new(wait)),
            holder: None,
            cooldown_end: OptionalMoment::NONE,
            is_removal_skipped: false,
        }
    }

    /// Creates a separate table entry to track this request's old token until it is removed from
    /// the store. The original entry is then free to continue with a new token.
    pub(super) fn cleanup_entry(&self, number: Sequence) -> Self {
        Self {
            number,
            ended_at: Some(number),
            token_state: Arc::clone(&self.token_state),
            lock: self.lock,
            wants: self.wants,
            place: None,
            phase: Phase::CleaningUp,
            wait: None,
            holder: None,
            cooldown_end: OptionalMoment::NONE,
            is_removal_skipped: false,
        }
    }

    /// The semaphore place that the request holds or, if it has none yet, the places that it
    /// would accept.
    pub(super) fn places(&self) -> Places {
        self.place.map_or(self.wants, Places::Only)
    }

    pub(super) fn competes_for(&self, places: Places) -> bool {
        let own = self.places().range();
        let other = places.range();
        own.start() <= other.end() && other.start() <= own.end()
    }

    /// Whether the request holds the lock or is releasing it. False once a failed release has been
    /// left to a background cleanup to retry.
    pub(super) fn has_lock(&self) -> bool {
        matches!(self.phase, Phase::Holding | Phase::Releasing { .. })
    }

    /// Whether `claim` has to wait for the removal of this claim's token (rule 3 in `mod.rs`).
    ///
    /// A client's next request can arrive before its previous lock is released, and must not get
    /// HTTP 409 as a result. The table cannot identify clients, so the wait covers every request
    /// that ended before `claim` arrived.
    pub(super) fn must_be_removed_before(&self, claim: &Self) -> bool {
        let Some(wait) = &claim.wait else { return false };
        let has_ended_before = match self.phase {
            // A job normally gives up if the lock is held, but it does wait for a local release in
            // progress. The lock may be about to become free, and only the store's reply shows
            // that.
            Phase::Releasing { .. } if wait.options.if_held != IfHeld::Wait => true,
            Phase::AwaitingExpiry => false,
            _ => self.ended_at.is_some_and(|ended_at| ended_at < wait.token_since),
        };
        has_ended_before && self.competes_for(claim.wants)
    }

    pub(super) fn waits_for(&self, places: Places) -> bool {
        self.phase == Phase::Waiting && self.wants == places
    }

    /// Whether the request is waiting in line, and counts against `max_waiters`.
    pub(super) fn is_queued(&self) -> bool {
        self.phase == Phase::Waiting && self.wait.as_ref().is_some_and(|wait| wait.is_admitted)
    }

    /// Whether the request is still acquiring the lock, and its future is still being polled.
    pub(super) fn is_polled(&self, now: Moment) -> bool {
        self.unpolled_from().is_some_and(|from| now < from)
    }

    /// [`WaitState::unpolled_from`], or a later time if the store waits longer for the reply to an attempt.
    pub(super) fn unpolled_from(&self) -> Option<Moment> {
        let (wait, waits_until) = (self.wait.as_ref()?, self.token_state.unanswered.waits_until());
        let waits_longer = self.phase == Phase::Attempting && waits_until != Moment::ORIGIN;
        Some(if waits_longer {
            wait.unpolled_from.max(waits_until + POLL_TOLERANCE)
        } else {
            wait.unpolled_from
        })
    }

    /// Whether the request is still acquiring the lock, but its future is no longer polled.
    pub(super) fn is_unpolled(&self, now: Moment) -> bool {
        self.wait.is_some() && self.phase != Phase::Receiving && !self.is_polled(now)
    }

    /// Whether other requests for the same lock (`places`) have to wait behind this one (rule 1 in
    /// `mod.rs`).
    pub(super) fn blocks(&self, places: Places, now: Moment) -> bool {
        self.wants == places
            && match self.phase {
                Phase::Receiving => true,
                Phase::Attempting => self.is_polled(now),
                Phase::Holding | Phase::Releasing { .. } => !places.has_limit(),
                Phase::Waiting | Phase::CleaningUp | Phase::AwaitingExpiry => false,
            }
    }

    /// Whether this request is trying to acquire one of the places in `places` and has a good
    /// chance of success: either the store has not refused it yet, or this process may have
    /// released the lock since the refusal.
    pub(super) fn may_get_one_of(&self, places: Places, now: Moment) -> bool {
        self.phase == Phase::Attempting
            && self.competes_for(places)
            && self.is_polled(now)
            && self.wait.as_ref().is_some_and(|wait| wait.current_refusal().is_none())
    }

    /// Moves this request to the `Attempting` phase and wakes its task. The task then sends an
    /// acquire attempt or accepts a handed-over lock.
    pub(super) fn start_attempting(&mut self, update: &mut Update<'_>) {
        self.phase = Phase::Attempting;
        if let Some(wait) = &mut self.wait {
            // The woken future must be polled within `POLL_TOLERANCE` (1 s), or by its existing
            // deadline if that is earlier. Until then, it blocks the requests behind it. If each
            // request got a fresh second, ten unpolled requests in a row would block the key for ten
            // seconds.
            wait.unpolled_from = wait.unpolled_from.min(update.now + POLL_TOLERANCE);
            wait.wake(update);
        }
    }

    pub(super) fn end_acquisition(&mut self, update: &mut Update<'_>) -> Option<Box<WaitState>> {
        let wait = self.wait.take()?;
        update.counts.acquiring -= 1;
        update.counts.waiters -= usize::from(wait.is_admitted);
        Some(wait)
    }
}

impl WaitState {
    /// Records that the request's future should next be polled by `moment`. If it has not been
    /// polled `POLL_TOLERANCE` after that, the request is considered unpolled.
    pub(super) fn steps_by(&mut self, moment: Moment) {
        self.unpolled_from = moment + POLL_TOLERANCE;
    }

    pub(super) fn wake(&mut self, update: &mut Update<'_>) {
        if let Some(waker) = self.waker.take() {
            update.deferred().to_wake.push(waker);
        }
    }

    pub(super) fn set_refusal(&mut self, refusal: Option<AcquireError>, update: &mut Update<'_>) {
        // Defer dropping the old error until the table's mutex is unlocked. A custom store's error
        // can own any value, including a lock guard whose destructor would lock the mutex again and
        // deadlock.
        if let Some(earlier @ AcquireError::Store(_)) = std::mem::replace(&mut self.refusal, refusal) {
            update.deferred().errors.push(earlier);
        }
    }

    /// Returns the error in `refusal`, unless it is stale. A "lock is held" error becomes stale
    /// once this process may have released the lock. Store errors never become stale.
    pub(super) fn current_refusal(&self) -> Option<&AcquireError> {
        self.refusal
            .as_ref()
            .filter(|error| !self.is_refusal_outdated || matches!(error, AcquireError::Store(_)))
    }

    /// Returns the "lock is held" error with which the requests behind this one may be refused.
    ///
    /// A request that waits keeps the store's report up to date, by watching the key or retrying.
    /// A request that does not wait shares no report. Its attempt can be older than the other
    /// request, and another process may have released the lock in between.
    pub(super) fn shared_evidence(&self) -> Option<&AcquireError> {
        let error = self.current_refusal()?;
        let is_report_of_waiter = matches!(error, AcquireError::Contended(_)) && self.options.waits();
        (is_report_of_waiter || is_reservation(error)).then_some(error)
    }
}

/// Builds the "lock is held" error for a lock that another local request holds or is about to hold.
pub(super) fn held_in_this_process() -> AcquireError {
    AcquireError::Contended(Holder::from_value(&[], None).in_this_process(true))
}

/// Whether `error` comes from [`held_in_this_process`], and not from a reply of the store.
pub(super) fn is_reservation(error: &AcquireError) -> bool {
    matches!(error, AcquireError::Contended(holder) if holder.is_in_this_process() && holder.token().is_none())
}
