//! What a claim that wants the lock does next.
//!
//! A client's next request can arrive while this process still removes the token of its last one:
//! after `ReleaseMode::Background`, a cancellation, or a release that has failed. The table does not
//! know clients, so each claim whose request went on before another one arrived counts as the
//! *predecessor* of that one.

use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use super::Change;
use super::entry::{Entry, named};
use super::record::{Freed, Handed, LocalHolder, Phase, Record, STEP_EVERY, held_in_this_process};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::keeper::WakeUps;
use crate::store::OwnerToken;

/// Most waiters of all keys together. A line may use up to a sixteenth of the remaining capacity,
/// so many waiters for some keys do not keep others from waiting.
pub(super) const MAX_WAITERS: usize = 20_000;
const SHARE: usize = 16;

#[derive(Default)]
pub(crate) struct Next {
    pub(crate) step: Step,
    /// The claim has met another holder, and not only a predecessor.
    pub(crate) is_contended: bool,
}

#[derive(Default)]
pub(crate) enum Step {
    #[default]
    Ask,
    /// The lock was handed over to the claim, or may have been.
    Take(Handed),
    /// Until the task is woken, or the time has come.
    Wait(Arc<Notify>, Moment, Wait),
    Refuse(AcquireError),
    /// A request of this process holds the lock.
    RefuseFor(Weak<dyn LocalHolder>),
}

/// What a claim waits for.
pub(crate) enum Wait {
    /// The holder and this number of waiters.
    Queue(usize),
    /// The store has refused it, so it also watches the key, and asks again after a pause.
    Store(Option<WakeUps>),
    /// The removal of a token, or a hand-over, beyond its `max_wait`.
    Overtime,
    /// The turn of other processes.
    Pause,
}

impl Step {
    /// The error of a step that ends the acquisition. Not to be called inside the mutex.
    pub(crate) fn into_error(self) -> AcquireError {
        match self {
            Self::Refuse(error) => error,
            Self::RefuseFor(holder) => holder
                .upgrade()
                .map_or_else(held_in_this_process, |holder| AcquireError::Contended(holder.holder())),
            _ => held_in_this_process(),
        }
    }
}

impl Entry {
    pub(super) fn step(&mut self, index: usize, change: &mut Change<'_>) -> Next {
        // Also passes a claim that has become overdue.
        self.advance(change);
        let mut is_contended = false;
        let step = match self.records[index].phase {
            Phase::Waiting => self.waiting(index, &mut is_contended, change),
            Phase::Receiving => self.receiving(index, change.now),
            _ => self.asking(index, change),
        };
        Next { step: step.unwrap_or_default(), is_contended }
    }

    pub(super) fn refused(
        &mut self,
        index: usize,
        error: AcquireError,
        is_last: bool,
        change: &mut Change<'_>,
    ) -> Next {
        let is_held = matches!(error, AcquireError::Contended(_));
        let is_explained = self.is_explained(index, named(Some(&error)));
        let Some(seeker) = &mut self.records[index].seeker else { return Next::default() };
        let is_contended = is_held && !is_explained && seeker.freed != Freed::ByPredecessor;
        (seeker.is_spent, seeker.refusals) = (is_last, seeker.refusals + 1);
        seeker.set_refusal(Some(error), change);
        seeker.continues_at(change.now);
        let step = if is_last || seeker.current_refusal().is_none() {
            self.asking(index, change)
        } else {
            let (until, wake_ups) =
                (seeker.request.give_up + seeker.request.overtime(), seeker.wake_ups.take());
            self.wait(index, until, Wait::Store(wake_ups))
        };
        Next { step: step.unwrap_or_default(), is_contended }
    }

    fn asking(&mut self, index: usize, change: &mut Change<'_>) -> Option<Step> {
        let pause_until = self.fairness.pause_until();
        let seeker = self.records[index].seeker.as_mut()?;
        seeker.continues_at(change.now.max(pause_until));
        (seeker.waker, seeker.is_extended) = (None, false);
        if seeker.handed != Handed::No {
            return Some(Step::Take(std::mem::replace(&mut seeker.handed, Handed::No)));
        }
        if seeker.is_spent {
            let (error, end) = (seeker.refusal.clone()?, seeker.request.give_up + seeker.request.overtime());
            if change.now >= end || !matches!(error, AcquireError::Contended(_)) {
                return Some(Step::Refuse(error));
            }
            if seeker.freed != Freed::ByPredecessor {
                let is_explained = self.is_explained(index, named(Some(&error)));
                return if is_explained {
                    self.wait(index, end, Wait::Overtime)
                } else {
                    Some(Step::Refuse(error))
                };
            }
            (seeker.is_spent, seeker.retries) = (false, seeker.retries.saturating_add(1));
        }
        // Also if nothing is left of `max_wait`: clients that never wait would keep the lock from others.
        if change.now < pause_until {
            return self.wait(index, pause_until, Wait::Pause);
        }
        if seeker.current_refusal().is_none() {
            seeker.refusal = None;
        }
        seeker.freed = Freed::Nothing;
        Some(Step::Ask)
    }

    /// The answer to the hand-over decides, so the claim stays for it.
    fn receiving(&mut self, index: usize, now: Moment) -> Option<Step> {
        let request = self.records[index].seeker.as_ref()?.request;
        let end = request.give_up + request.overtime();
        if now >= end {
            return Some(Step::Refuse(held_in_this_process()));
        }
        self.wait(index, end.min(now + STEP_EVERY), Wait::Overtime)
    }

    fn waiting(&mut self, index: usize, is_contended: &mut bool, change: &mut Change<'_>) -> Option<Step> {
        self.records[index].seeker.as_mut()?.continues_at(change.now);
        let (now, Record { line, seeker, .. }) = (change.now, &self.records[index]);
        let (line, request, was_admitted) = (*line, seeker.as_ref()?.request, seeker.as_ref()?.is_admitted);
        let blocker = self.records.iter().find(|other| other.blocks(line, now))?;
        let refusal = blocker.seeker.as_ref().and_then(|seeker| seeker.current_refusal());
        let holder = if blocker.holder.is_some() { Some(&blocker.token) } else { named(refusal) };
        let is_explained = self.is_explained(index, holder);

        let is_waiter = |other: &&Record| other.line == line && other.phase == Phase::Waiting;
        let ahead = self.records[..index].iter().filter(is_waiter).count();
        let is_admitted =
            was_admitted || request.waits() && self.has_room(index, ahead, refusal.is_some(), change);
        if is_admitted && now < request.give_up {
            *is_contended = ahead > 0 || line.has_limit() || !is_explained;
            change.counts.waiters += usize::from(!was_admitted);
            self.records[index].seeker.as_mut()?.is_admitted = true;
            return self.wait(index, request.give_up.min(now + STEP_EVERY), Wait::Queue(ahead));
        }

        let is_full = request.waits() && !is_admitted;
        let refuse = match (&blocker.holder, refusal) {
            _ if is_full => Step::Refuse(AcquireError::QueueFull),
            (Some(holder), _) => Step::RefuseFor(Weak::clone(holder)),
            (_, Some(error @ AcquireError::Contended(_))) => Step::Refuse(error.clone()),
            (_, Some(error)) if is_admitted => return Some(Step::Refuse(error.clone())),
            // The claim that asks may have the lock already. With a limit, another place may be free.
            _ if blocker.phase == Phase::Receiving || is_admitted && !line.has_limit() => {
                Step::Refuse(held_in_this_process())
            }
            _ => {
                self.records[index].phase = Phase::Asking;
                return self.asking(index, change);
            }
        };
        // `max_waiters` does not limit how many claims wait here, so those beyond it end early.
        let end = (if is_full { request.since } else { request.give_up }) + request.overtime();
        if is_explained && now < end {
            self.wait(index, end.min(now + STEP_EVERY), Wait::Overtime)
        } else {
            Some(refuse)
        }
    }

    /// Whether a claim may wait behind this number of others.
    fn has_room(&self, index: usize, ahead: usize, is_refused: bool, change: &Change<'_>) -> bool {
        let Record { line, seeker: Some(seeker), .. } = &self.records[index] else { return false };
        let mut most = seeker.request.max_waiters;
        // Places are acquired one after the other. Until the store refuses one, the claims for the
        // free ones do not really wait.
        if line.has_limit() && !is_refused {
            let used = self.records.iter().filter(|other| other.is_in_use() && other.competes_with(*line));
            most += line.places().len().saturating_sub(used.count());
        }
        ahead < most && ahead * SHARE < MAX_WAITERS.saturating_sub(change.counts.waiters)
    }

    fn is_explained(&self, index: usize, holder: Option<&OwnerToken>) -> bool {
        self.records.iter().any(|leaving| leaving.seeker.is_none() && self.explains(leaving, index, holder))
            && self.has_place_for(index)
    }

    fn wait(&mut self, index: usize, until: Moment, wait: Wait) -> Option<Step> {
        let seeker = self.records[index].seeker.as_mut()?;
        seeker.is_extended = matches!(wait, Wait::Overtime);
        // A new one for each wait, so that a late wake-up does not cause an attempt.
        Some(Step::Wait(Arc::clone(seeker.waker.insert(Arc::default())), until, wait))
    }
}
