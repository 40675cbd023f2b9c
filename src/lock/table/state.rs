//! What the table knows about one claim.

use std::num::NonZeroU8;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::options::{AcquireOptions, GRACE};
use super::record::TokenRecord;
use super::{Sequence, Update};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::background::WakeUps;
use crate::store::Holder;

pub(super) struct ClaimState<H> {
    /// Identifies the claim within its key.
    pub(super) number: Sequence,
    /// When the request ended, and left the removal of the token to the background.
    pub(super) detached_at: Option<Sequence>,
    pub(super) record: Arc<TokenRecord>,
    /// The lock's name in metrics and logs.
    pub(super) lock: &'static str,
    pub(super) wants: Places,
    /// The place that the store has granted.
    pub(super) place: Option<u8>,
    pub(super) phase: Phase,
    /// Set until the acquisition ends. Boxed, because a held lock does not need it.
    pub(super) wait: Option<Box<WaitState>>,
    /// Set from the grant until the claim leaves, also after a loss.
    pub(super) holder: Option<Weak<H>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Another claim is ahead, so this one sends nothing. The store has no trace of its token.
    Waiting,
    /// A hand-over to the claim is under way.
    Receiving,
    /// The claim makes attempts, or is about to take the lock that it has received.
    Asking,
    Holding,
    /// The work has ended, and the release is due or under way. With `pauses`, this process then
    /// leaves the lock to others for a moment.
    Releasing {
        pauses: bool,
    },
    /// A clean-up is removing the token, and the next request waits for that.
    Leaving,
    /// The token may stay in the store for a long time, so the next request for the key does not
    /// wait for its removal. A lost lock is in this phase while its work still runs.
    Lingering,
}

/// The places that a claim accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Places {
    /// The request wants this one numbered place of a limit. An ordinary lock without a limit
    /// counts as place 1.
    Only(u8),
    /// The request wants any one of the places of an `at_most` limit of this size.
    AtMost(NonZeroU8),
}

/// What the table knows about a claim that does not have the lock yet.
pub(super) struct WaitState {
    pub(super) options: AcquireOptions,
    /// When the claim got its current token. It waits for the tokens of all requests that had ended
    /// before then to be removed.
    pub(super) token_since: Sequence,
    /// The claim counts as one of `max_waiters`.
    pub(super) is_admitted: bool,
    /// When the claim becomes overdue unless it takes a step, see [`GRACE`]. While the claim is
    /// `Receiving`, this is when the hand-over counts as unanswered.
    pub(super) overdue_at: Moment,
    /// The last answer of the store, to this claim or to the one that has asked before it.
    pub(super) refusal: Option<AcquireError>,
    pub(super) refusals: u32,
    /// This process may have freed a place since the last attempt was sent.
    pub(super) is_refusal_outdated: bool,
    /// Set if the claim has received the lock from another one: when that command was sent. The
    /// claim's next step takes the lock.
    pub(super) handed_over_at: Option<Moment>,
    /// Wakes the task of the request. Set while that task waits.
    pub(super) waker: Option<Arc<Notify>>,
    /// The request waits until the token of an earlier one is removed (rule 3), so each claim that
    /// leaves has to wake it.
    pub(super) awaits_predecessor: bool,
    /// This request has paused once to let earlier requests run whose futures are late. They have
    /// not come back, so it may now ask the store before them (rule 4).
    pub(super) has_yielded: bool,
    /// The watches of the claim that has asked before this one, so that they need not be opened again.
    pub(super) wake_ups: Option<WakeUps>,
}

impl Places {
    pub(super) fn of(key: &LockKey) -> Self {
        key.limit().map_or_else(|| Self::Only(key.place_number()), Self::AtMost)
    }

    /// Builds the key to send to the store: that of one numbered place of `key`, or `key` with its
    /// limit.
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
        record: Arc<TokenRecord>,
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
            wake_ups: None,
        };
        Self {
            number,
            detached_at: None,
            record,
            lock: options.lock,
            wants,
            place: None,
            phase: Phase::Waiting,
            wait: Some(Box::new(wait)),
            holder: None,
        }
    }

    /// Creates a second table entry that stands for this claim's old token until a clean-up has
    /// removed it. The claim itself can then continue with a new token.
    pub(super) fn leaving(&self, number: Sequence) -> Self {
        Self {
            number,
            detached_at: Some(number),
            record: Arc::clone(&self.record),
            lock: self.lock,
            wants: self.wants,
            place: None,
            phase: Phase::Leaving,
            wait: None,
            holder: None,
        }
    }

    /// The place that the claim has, or the places that it wants.
    pub(super) fn places(&self) -> Places {
        self.place.map_or(self.wants, Places::Only)
    }

    pub(super) fn competes_for(&self, places: Places) -> bool {
        let own = self.places().range();
        let other = places.range();
        own.start() <= other.end() && other.start() <= own.end()
    }

    /// Whether the claim holds the lock, or sends its first release.
    pub(super) fn has_lock(&self) -> bool {
        matches!(self.phase, Phase::Holding | Phase::Releasing { .. })
    }

    pub(super) fn waits_for(&self, places: Places) -> bool {
        self.phase == Phase::Waiting && self.wants == places
    }

    /// Whether the acquisition has not ended, and is not overdue.
    pub(super) fn is_polled(&self, now: Moment) -> bool {
        self.wait.as_ref().is_some_and(|wait| now < wait.overdue_at)
    }

    /// Whether the acquisition has not ended, and its future is no longer polled.
    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        self.wait.is_some() && self.phase != Phase::Receiving && !self.is_polled(now)
    }

    /// Whether claims that want the same `places` have to stay behind this one (rule 1).
    pub(super) fn blocks(&self, places: Places, now: Moment) -> bool {
        self.wants == places
            && match self.phase {
                Phase::Receiving => true,
                Phase::Asking => self.is_polled(now),
                Phase::Holding | Phase::Releasing { .. } => !places.has_limit(),
                Phase::Waiting | Phase::Leaving | Phase::Lingering => false,
            }
    }

    /// Whether this claim is asking the store for one of `places`, and has a good chance. That is
    /// so if this process has freed such a place, and the store has not refused the claim after
    /// that.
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
            // The deadline for the claim's next poll is not extended. Otherwise, if many waiting
            // futures are no longer polled, each in turn would block the others for another second.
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
    /// Notes that the claim's future has to be polled again by this time. If it is not, it becomes
    /// overdue a little later.
    pub(super) fn steps_by(&mut self, moment: Moment) {
        self.overdue_at = moment + GRACE;
    }

    pub(super) fn wake(&mut self, update: &mut Update<'_>) {
        if let Some(waker) = self.waker.take() {
            update.deferred().to_wake.push(waker);
        }
    }

    pub(super) fn set_refusal(&mut self, refusal: Option<AcquireError>, update: &mut Update<'_>) {
        // The error of a custom store can have any source, whose destructor must not run in the mutex.
        if let Some(earlier @ AcquireError::Store(_)) = std::mem::replace(&mut self.refusal, refusal) {
            update.deferred().errors.push(earlier);
        }
    }

    /// The last answer of the store, unless it has named a holder that may be gone.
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
