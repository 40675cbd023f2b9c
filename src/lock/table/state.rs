//! The table's entry for one request (claim) on one key.

use std::num::NonZeroU8;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::options::{AcquireOptions, GRACE};
use super::token_state::TokenState;
use super::{Sequence, Update};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::background::Wakeups;
use crate::store::Holder;

pub(super) struct ClaimState<H> {
    /// Distinguishes this entry from the other entries for the same key.
    pub(super) number: Sequence,
    /// When the request ended, and left the removal of the token to the background task.
    pub(super) detached_at: Option<Sequence>,
    pub(super) token_state: Arc<TokenState>,
    /// The lock's name in metrics and logs.
    pub(super) lock: &'static str,
    pub(super) wants: Places,
    /// The number of the place (semaphore permit) that the store granted. An ordinary lock is
    /// place 1.
    pub(super) place: Option<u8>,
    pub(super) phase: Phase,
    /// Set until the acquisition ends. Boxed, because a held lock does not need it.
    pub(super) wait: Option<Box<WaitState>>,
    /// The held lock. It is set when the lock is granted, and stays set if the lock is lost. It is
    /// cleared when the work has ended and only the token's cleanup remains.
    pub(super) holder: Option<Weak<H>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Another request of this process is ahead, so this one sends no commands. Its token is not in
    /// the store.
    Waiting,
    /// Another request of this process has sent a command that passes its lock to this claim, and
    /// the store has not answered yet.
    Receiving,
    /// The request is sending attempts to the store, or is about to accept a lock that was handed
    /// over to it.
    Asking,
    Holding,
    /// The work has ended, and the release is due or in flight. With `pauses`, this process then
    /// leaves the lock to others briefly.
    Releasing {
        pauses: bool,
    },
    /// A cleanup is removing the token, and the next request waits for that.
    Leaving,
    /// The token may stay in the store for a long time, so the next request for the key does not
    /// wait for its removal. A lost lock is in this phase while its work still runs.
    Lingering,
}

/// Which places (permits) of a key would satisfy a claim. A key with an `at_most` limit is a
/// semaphore with several places, and an ordinary key has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Places {
    /// The request wants this one numbered place (permit) of a semaphore. An ordinary lock without
    /// a limit counts as place 1.
    Only(u8),
    /// The request wants any one of the places (permits) of an `at_most` semaphore of this size.
    AtMost(NonZeroU8),
}

/// The state of a request that is still acquiring its lock.
pub(super) struct WaitState {
    pub(super) options: AcquireOptions,
    /// When the request got its current token. It waits for the tokens of all requests that had
    /// ended before then to be removed.
    pub(super) token_since: Sequence,
    /// Whether this request is counted as a waiter, against the limit `max_waiters`.
    pub(super) is_admitted: bool,
    /// If the request has not asked the table for its next step by this time, the claim is overdue:
    /// its future counts as no longer polled, see [`GRACE`]. While the claim is `Receiving`, this
    /// is instead the time at which the handover to it counts as unanswered.
    pub(super) overdue_at: Moment,
    /// Why the lock was last found to be unavailable: the error of this claim's last attempt, or
    /// the error inherited from the claim that asked before it. The table also sets a "held in this
    /// process" error here after a release or a handover, so that new requests do not go ahead of
    /// this one.
    pub(super) refusal: Option<AcquireError>,
    pub(super) refusals: u32,
    /// This process may have released the lock since the last attempt was sent, so `refusal` may no
    /// longer apply.
    pub(super) is_refusal_outdated: bool,
    /// If another request handed the lock over to this one: when that command was sent. This
    /// request accepts the lock in its next step.
    pub(super) handed_over_at: Option<Moment>,
    /// Wakes the task of the request. Set while that task waits.
    pub(super) waker: Option<Arc<Notify>>,
    /// The request waits until the token of an earlier one is removed (rule 3), so each claim that
    /// leaves has to wake it.
    pub(super) awaits_predecessor: bool,
    /// This request has already paused once, so that earlier requests whose futures are overdue
    /// could run first. If they are still overdue after the pause, this request asks the store
    /// before them (rule 4).
    pub(super) has_yielded: bool,
    /// For a key with a limit: the subscriptions to changes of its places, inherited from the
    /// previous claim when that one got a place. If the store refuses this claim, it uses them
    /// instead of subscribing again.
    pub(super) wakeups: Option<Wakeups>,
}

impl Places {
    pub(super) fn of(key: &LockKey) -> Self {
        key.limit().map_or_else(|| Self::Only(key.place_number()), Self::AtMost)
    }

    /// Builds the key to send to the store: the key of one specific place (semaphore permit), or
    /// `key` with its `at_most` limit.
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

impl<H> ClaimState<H> {
    pub(super) fn new(
        number: Sequence,
        token_state: Arc<TokenState>,
        wants: Places,
        options: &AcquireOptions,
    ) -> Self {
        let wait = WaitState {
            options: *options,
            token_since: number,
            is_admitted: false,
            overdue_at: options.since,
            refusal: None,
            refusals: 0,
            is_refusal_outdated: false,
            handed_over_at: None,
            waker: None,
            awaits_predecessor: false,
            has_yielded: false,
            wakeups: None,
        };
        Self {
            number,
            detached_at: None,
            token_state,
            lock: options.lock,
            wants,
            place: None,
            phase: Phase::Waiting,
            wait: Some(Box::new(wait)),
            holder: None,
        }
    }

    /// Creates a second table entry that stands for this claim's old token until a cleanup has
    /// removed it. The claim itself can then continue with a new token.
    pub(super) fn leaving(&self, number: Sequence) -> Self {
        Self {
            number,
            detached_at: Some(number),
            token_state: Arc::clone(&self.token_state),
            lock: self.lock,
            wants: self.wants,
            place: None,
            phase: Phase::Leaving,
            wait: None,
            holder: None,
        }
    }

    /// The place (semaphore permit) that the request holds or, if it has none yet, the places that
    /// it would accept.
    pub(super) fn places(&self) -> Places {
        self.place.map_or(self.wants, Places::Only)
    }

    pub(super) fn competes_for(&self, places: Places) -> bool {
        let own = self.places().range();
        let other = places.range();
        own.start() <= other.end() && other.start() <= own.end()
    }

    /// Whether the request holds the lock or is releasing it. Retries by a cleanup do not count.
    pub(super) fn has_lock(&self) -> bool {
        matches!(self.phase, Phase::Holding | Phase::Releasing { .. })
    }

    pub(super) fn waits_for(&self, places: Places) -> bool {
        self.phase == Phase::Waiting && self.wants == places
    }

    /// Whether the request is still acquiring the lock, and its future is still being polled.
    pub(super) fn is_polled(&self, now: Moment) -> bool {
        self.wait.as_ref().is_some_and(|wait| now < wait.overdue_at)
    }

    /// Whether the request is still acquiring the lock, but its future is no longer polled.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        self.wait.is_some() && self.phase != Phase::Receiving && !self.is_polled(now)
    }

    /// Whether other requests for the same lock (`places`) have to wait behind this one (rule 1 in
    /// `mod.rs`).
    pub(super) fn blocks(&self, places: Places, now: Moment) -> bool {
        self.wants == places
            && match self.phase {
                Phase::Receiving => true,
                Phase::Asking => self.is_polled(now),
                Phase::Holding | Phase::Releasing { .. } => !places.has_limit(),
                Phase::Waiting | Phase::Leaving | Phase::Lingering => false,
            }
    }

    /// Whether this claim is asking the store for one of `places`, is still polled, and has a good
    /// chance to get it. The chance is good if the claim has not been refused, or if it found the
    /// lock held and this process may have released the lock since.
    pub(super) fn may_get_one_of(&self, places: Places, now: Moment) -> bool {
        self.phase == Phase::Asking
            && self.competes_for(places)
            && self.is_polled(now)
            && self.wait.as_ref().is_some_and(|wait| wait.current_refusal().is_none())
    }

    /// Ends the claim's wait behind others, and wakes its task. That task then asks the store, or
    /// takes the lock if it was handed over.
    pub(super) fn start_asking(&mut self, update: &mut Update<'_>) {
        self.phase = Phase::Asking;
        if let Some(wait) = &mut self.wait {
            // A claim that is overdue stops blocking others, so its deadline is never moved to a
            // later time here. If each claim got a new `GRACE` when its turn came, many futures
            // that are no longer polled would block the key for one second each, one after the
            // other.
            wait.overdue_at = wait.overdue_at.min(update.now + GRACE);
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
    /// Notes that the request is expected to ask the table for its next step by `moment`. If it has
    /// not done so `GRACE` after that, the claim is overdue.
    pub(super) fn steps_by(&mut self, moment: Moment) {
        self.overdue_at = moment + GRACE;
    }

    pub(super) fn wake(&mut self, update: &mut Update<'_>) {
        if let Some(waker) = self.waker.take() {
            update.deferred().to_wake.push(waker);
        }
    }

    pub(super) fn set_refusal(&mut self, refusal: Option<AcquireError>, update: &mut Update<'_>) {
        // An error of a custom store can contain any value, whose destructor could drop a guard and
        // so lock the table again. The replaced error is therefore dropped only after the table's
        // mutex is unlocked.
        if let Some(earlier @ AcquireError::Store(_)) = std::mem::replace(&mut self.refusal, refusal) {
            update.deferred().errors.push(earlier);
        }
    }

    /// The claim's `refusal`, if it still applies. A refusal because the lock was held no longer
    /// applies once this process may have released the lock. A failure of the store always applies.
    pub(super) fn current_refusal(&self) -> Option<&AcquireError> {
        self.refusal
            .as_ref()
            .filter(|error| !self.is_refusal_outdated || matches!(error, AcquireError::Store(_)))
    }
}

/// The refusal for a lock that another request of this process holds, or is about to hold.
pub(super) fn held_in_this_process() -> AcquireError {
    AcquireError::Contended(Holder::from_value(&[], None).in_this_process(true))
}
