//! What the table knows about one claim.

use std::any::Any;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::Change;
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::keeper::{Observer, WakeUps};
use crate::store::{Holder, OwnerToken};

/// A claim that is polled takes a step at least this often, unless it waits for a command.
pub(super) const STEP_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Record {
    /// The event of its arrival.
    pub(super) id: u64,
    pub(super) token: OwnerToken,
    pub(super) line: Line,
    pub(super) phase: Phase,
    /// The place that the store has given it.
    pub(super) place: Option<u8>,
    /// The event at which its request went on without waiting for the removal, or `u64::MAX`.
    pub(super) gone_on: u64,
    /// Until it holds the lock or leaves. Boxed, because a held lock does not need it.
    pub(super) seeker: Option<Box<Seeker>>,
    pub(super) holder: Option<Weak<dyn LocalHolder>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Sends nothing.
    Waiting,
    /// Another claim is handing the lock over to it.
    Receiving,
    /// Makes attempts, or is about to take the lock that it has received.
    Asking,
    Holding,
    /// Its first release is due or under way. With `pauses`, other processes get their turn next.
    Releasing {
        pauses: bool,
    },
    /// A clean-up is removing its token.
    Leaving,
    /// Its token may be stored, but no claim can wait for its removal: the lock is lost and its
    /// work still runs, it is kept after the work, or the store has not found the token.
    Lost,
}

/// The places that a claim accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Line {
    Place(u8),
    AtMost(u8),
}

/// A request for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    /// The lock's name in metrics.
    pub(crate) lock: &'static str,
    pub(crate) since: Moment,
    /// The end of `max_wait`.
    pub(crate) give_up: Moment,
    /// It waits for a store that does not answer, but not for a holder. Only if the holder is
    /// releasing, it stays to see whether the lock is then free or kept.
    pub(crate) unless_held: bool,
    pub(crate) ttl: Duration,
    pub(crate) command_timeout: Duration,
    pub(crate) max_waiters: usize,
}

/// A claim that does not have the lock yet.
pub(super) struct Seeker {
    pub(super) request: Request,
    /// It counts as one of `max_waiters`.
    pub(super) is_admitted: bool,
    /// If it has taken no step by then, its future is no longer polled.
    pub(super) overdue_at: Moment,
    /// The last answer of the store, to this claim or to the one before it in its line.
    pub(super) refusal: Option<AcquireError>,
    pub(super) refusals: u32,
    /// What has happened since its last attempt was sent.
    pub(super) freed: Freed,
    /// Its last regular attempt was refused.
    pub(super) is_spent: bool,
    /// Attempts after that one.
    pub(super) retries: u8,
    /// While it is `Receiving`: the claim that hands the lock over.
    pub(super) giver: u64,
    pub(super) handed: Handed,
    /// Set while its task waits.
    pub(super) waker: Option<Arc<Notify>>,
    /// It waits for the removal of a token, by rule 3.
    pub(super) is_extended: bool,
    pub(super) wake_ups: Option<WakeUps>,
}

/// Whether this process has given up a place that a claim accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freed {
    Nothing,
    /// So a refusal is outdated.
    ByRival,
    /// So a refusal does not count, by rule 3.
    ByPredecessor,
}

/// Whether the store has handed a lock over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handed {
    No,
    /// The command has no answer.
    Maybe,
    /// By a command that was sent at this time.
    Yes(Moment),
}

/// A lock that this process holds.
pub(crate) trait LocalHolder: Observer + Any {
    /// The holder, for requests that are refused.
    fn holder(&self) -> Holder;
    /// `None` if the lock is not held any more.
    fn snapshot(&self) -> Option<HeldSnapshot>;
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

impl Line {
    pub(super) fn of(key: &LockKey) -> Self {
        key.limit().map_or_else(|| Self::Place(key.place_number()), |limit| Self::AtMost(limit.get()))
    }

    pub(super) fn has_limit(self) -> bool {
        matches!(self, Self::AtMost(_))
    }

    pub(super) fn places(self) -> RangeInclusive<u8> {
        match self {
            Self::Place(place) => place..=place,
            Self::AtMost(limit) => 1..=limit,
        }
    }
}

impl Request {
    /// Whether it waits for a lock that is held.
    pub(crate) fn waits(&self) -> bool {
        !self.unless_held && self.since < self.give_up
    }

    /// How long it may continue after `max_wait` if neither another holder nor an outage is the
    /// cause: enough for a release that times out, a second one, and an attempt.
    pub(crate) fn overtime(&self) -> Duration {
        self.command_timeout * 3
    }
}

impl Record {
    pub(super) fn new(line: Line, token: OwnerToken, request: Request) -> Self {
        let seeker = Seeker {
            request,
            is_admitted: false,
            overdue_at: request.since,
            refusal: None,
            refusals: 0,
            freed: Freed::Nothing,
            is_spent: false,
            retries: 0,
            giver: 0,
            handed: Handed::No,
            waker: None,
            is_extended: false,
            wake_ups: None,
        };
        let (phase, seeker) = (Phase::Waiting, Some(Box::new(seeker)));
        Self { id: 0, token, line, phase, place: None, gone_on: u64::MAX, seeker, holder: None }
    }

    /// Whether it has or wants a place that `line` accepts.
    pub(super) fn competes_with(&self, line: Line) -> bool {
        let (own, other) = (self.place.map_or(self.line, Line::Place).places(), line.places());
        own.start() <= other.end() && other.start() <= own.end()
    }

    /// Whether its request still runs with the lock, or waits for its release.
    pub(super) fn is_in_use(&self) -> bool {
        self.holder.is_some() && self.gone_on == u64::MAX
    }

    /// Whether the waiters of `line` stay behind it, by rule 1.
    pub(super) fn blocks(&self, line: Line, now: Moment) -> bool {
        self.line == line
            && match self.phase {
                Phase::Receiving => true,
                Phase::Asking => self.seeker.as_ref().is_some_and(|seeker| now < seeker.overdue_at),
                Phase::Holding | Phase::Releasing { .. } => !line.has_limit(),
                Phase::Waiting | Phase::Leaving | Phase::Lost => false,
            }
    }

    /// Lets it ask, or take the lock that it has received.
    pub(super) fn start_asking(&mut self, change: &mut Change<'_>) {
        self.phase = Phase::Asking;
        if let Some(seeker) = &mut self.seeker {
            seeker.continues_at(change.now);
            seeker.wake(change);
        }
    }

    /// Its acquisition has ended.
    pub(super) fn end_seeking(&mut self, change: &mut Change<'_>) -> Option<Box<Seeker>> {
        let seeker = self.seeker.take()?;
        change.counts.waiters -= usize::from(seeker.is_admitted);
        Some(seeker)
    }
}

impl Seeker {
    /// After `moment`, it sends one command or pauses, and takes its next step.
    pub(super) fn continues_at(&mut self, moment: Moment) {
        self.overdue_at = moment + self.request.command_timeout + STEP_EVERY;
    }

    pub(super) fn wake(&mut self, change: &mut Change<'_>) {
        if let Some(waker) = self.waker.take() {
            change.deferred().to_wake.push(waker);
        }
    }

    pub(super) fn set_refusal(&mut self, refusal: Option<AcquireError>, change: &mut Change<'_>) {
        if let Some(earlier @ AcquireError::Store(_)) = std::mem::replace(&mut self.refusal, refusal) {
            change.deferred().to_drop.push(earlier);
        }
    }

    /// The last answer of the store, unless a place was freed since.
    pub(super) fn current_refusal(&self) -> Option<&AcquireError> {
        self.refusal
            .as_ref()
            .filter(|error| self.freed == Freed::Nothing || matches!(error, AcquireError::Store(_)))
    }
}

/// Another request of this process holds the lock, or is about to.
pub(super) fn held_in_this_process() -> AcquireError {
    AcquireError::Contended(Holder::from_value(&[], None).in_this_process(true))
}
