//! The claims of one key, and how they change their phases.

use std::sync::Weak;
use std::time::Duration;

use smallvec::SmallVec;

use super::Change;
use super::fairness::Fairness;
use super::record::{Freed, Handed, Line, LocalHolder, Phase, Record, Request, Seeker, held_in_this_process};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::keeper::WakeUps;
use crate::store::OwnerToken;
use crate::store::queue::Turn;

/// After so many attempts beyond its last one, a claim waits only for its predecessors. If other
/// processes hold some places, the release of some rival can always be under way.
const MAX_RETRIES: u8 = 16;

pub(super) struct Entry {
    /// In order of arrival, and so of their ids. Most keys never have a second claim.
    pub(super) records: SmallVec<[Record; 1]>,
    pub(super) fairness: Fairness,
}

/// The claim that a lock is handed over to.
pub(crate) struct Successor {
    pub(super) id: u64,
    pub(crate) token: OwnerToken,
    pub(crate) request: Request,
}

/// What the owner of a claim knows about its token.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Departure {
    /// The token may be in the store, or may still get there, so a clean-up follows.
    pub(crate) needs_clean_up: bool,
    /// No claim can wait for that clean-up, see [`Phase::Lost`].
    pub(crate) explains_nothing: bool,
    /// The store has just removed the token.
    pub(crate) was_removed: bool,
    /// How long the release took.
    pub(crate) round_trip: Option<Duration>,
    /// Its answer was [`PassedOn`](crate::store::Release::PassedOn).
    pub(crate) was_passed_on: bool,
}

/// What the owner of a claim learns when it departs.
#[derive(Default)]
pub(crate) struct Left {
    /// The lock was handed over to the token, or may have been. So it is `Leaving` in any case.
    pub(crate) was_handed_over: bool,
    /// A hand-over to the token is under way. Its sender will own the claim.
    pub(crate) is_orphan: bool,
    /// As the result of [`Entry::handed_over`], for a hand-over whose sender has not reported.
    pub(crate) orphan: Option<Successor>,
}

impl Entry {
    pub(super) fn new(fairness: Fairness) -> Self {
        Self { records: SmallVec::new(), fairness }
    }

    /// Returns its index.
    pub(super) fn push(&mut self, record: Record) -> usize {
        self.records.push(record);
        self.records.len() - 1
    }

    pub(super) fn index_of(&self, id: u64) -> Option<usize> {
        match self.records.first() {
            Some(first) if first.id == id => Some(0),
            _ => self.records.binary_search_by_key(&id, |record| record.id).ok(),
        }
    }

    /// Lets the first waiter of each line ask, unless another claim blocks it.
    #[inline]
    pub(super) fn advance(&mut self, change: &mut Change<'_>) {
        match &mut self.records[..] {
            [only] if only.phase == Phase::Waiting => only.start_asking(change),
            [] | [_] => {}
            _ => self.advance_lines(change),
        }
    }

    fn advance_lines(&mut self, change: &mut Change<'_>) {
        let mut done = None;
        for index in 0..self.records.len() {
            let Record { phase, line, .. } = self.records[index];
            if phase == Phase::Waiting
                && done.replace(line) != Some(line)
                && !self.records.iter().any(|other| other.blocks(line, change.now))
            {
                self.records[index].start_asking(change);
            }
        }
    }

    fn first_waiter(&mut self, line: Line) -> Option<&mut Seeker> {
        let waits = |record: &&mut Record| record.line == line && record.phase == Phase::Waiting;
        self.records.iter_mut().find(waits)?.seeker.as_deref_mut()
    }

    pub(super) fn hold(
        &mut self,
        index: usize,
        place: u8,
        holder: Weak<dyn LocalHolder>,
        wake_ups: Option<WakeUps>,
        sent: Moment,
        change: &mut Change<'_>,
    ) {
        let record = &mut self.records[index];
        (record.phase, record.place, record.holder) = (Phase::Holding, Some(place), Some(holder));
        let (line, mut wake_ups) = (record.line, wake_ups);
        if let Some(mut seeker) = record.end_seeking(change) {
            seeker.set_refusal(None, change);
            wake_ups = wake_ups.or(seeker.wake_ups);
        }
        if line.has_limit()
            && let Some(next) = self.first_waiter(line)
        {
            next.wake_ups = wake_ups;
            next.set_refusal(None, change);
        }
        self.fairness.acquired(sent);
    }

    pub(super) fn lose(&mut self, index: usize, change: &mut Change<'_>) {
        if self.records[index].phase == Phase::Holding {
            self.announce(index, true, change);
            (self.records[index].phase, self.records[index].holder) = (Phase::Lost, None);
        }
    }

    pub(super) fn go_on(&mut self, index: usize, change: &mut Change<'_>) {
        let record = &mut self.records[index];
        record.gone_on = record.gone_on.min(change.counts.next_event());
        if record.phase == Phase::Holding {
            record.phase = Phase::Releasing { pauses: false };
        }
    }

    pub(super) fn release(
        &mut self,
        index: usize,
        may_hand_over: bool,
        change: &mut Change<'_>,
    ) -> (Turn, Option<Box<Successor>>) {
        let Record { id, line, phase: Phase::Holding | Phase::Releasing { .. }, .. } = self.records[index]
        else {
            return (Turn::CLEAN_UP, None);
        };
        let pauses = self.fairness.releasing(change.now, change.turn_limit, self.uses_all_places(line));
        self.records[index].phase = Phase::Releasing { pauses };
        let next = (may_hand_over && !pauses && !line.has_limit() && self.records.len() > 1)
            .then(|| self.choose_successor(id, line, change.now))
            .flatten();
        let pause_after = if pauses { Duration::ZERO } else { change.turn_limit.1 };
        (self.fairness.turn(change.now, pause_after, next.as_ref().map(|next| next.request.since)), next)
    }

    fn choose_successor(&mut self, giver: u64, line: Line, now: Moment) -> Option<Box<Successor>> {
        let is_ready = |seeker: &Seeker| seeker.is_admitted && now < seeker.overdue_at;
        let mut waiters =
            self.records.iter_mut().filter(|record| record.line == line && record.phase == Phase::Waiting);
        let next = waiters.find(|record| record.seeker.as_deref().is_some_and(is_ready))?;
        next.phase = Phase::Receiving;
        let seeker = next.seeker.as_mut()?;
        seeker.giver = giver;
        Some(Box::new(Successor { id: next.id, token: next.token.clone(), request: seeker.request }))
    }

    /// Whether other processes may be waiting because of this one.
    fn uses_all_places(&self, line: Line) -> bool {
        let Line::AtMost(limit) = line else { return true };
        let mut active =
            self.records.iter().filter(|record| record.holder.is_some() || record.seeker.is_some());
        let is_refused =
            |record: &Record| record.seeker.as_ref().is_some_and(|seeker| seeker.refusal.is_some());
        active.clone().count() >= limit.into() || active.any(is_refused)
    }

    pub(super) fn handed_over(
        &mut self,
        index: usize,
        handed: Handed,
        change: &mut Change<'_>,
    ) -> Option<Successor> {
        let giver = self.records[index].id;
        let receives = |record: &Record| {
            record.phase == Phase::Receiving
                && record.seeker.as_ref().is_some_and(|seeker| seeker.giver == giver)
        };
        let index = self.records.iter().position(receives)?;
        let next = &mut self.records[index];
        next.start_asking(change);
        let seeker = next.seeker.as_mut()?;
        seeker.handed = handed;
        seeker.set_refusal(Some(held_in_this_process()), change);
        let request = seeker.request;
        (next.gone_on != u64::MAX).then(|| Successor { id: next.id, token: next.token.clone(), request })
    }

    pub(super) fn depart(&mut self, index: usize, departure: Departure, change: &mut Change<'_>) -> Left {
        let mut left = Left::default();
        let Record { phase, line, place, .. } = self.records[index];
        if let (Phase::Releasing { pauses }, Some(round_trip)) = (phase, departure.round_trip) {
            self.fairness.released(change.now, round_trip, pauses);
            if departure.was_passed_on {
                self.fairness.passed_on();
            }
        }
        // Nearly always, a claim that leaves nothing in the store is the only one.
        if self.records.len() == 1 && self.records[0].seeker.is_none() && !departure.needs_clean_up {
            self.records.clear();
            return left;
        }
        if phase == Phase::Receiving {
            self.go_on(index, change);
            return Left { is_orphan: true, ..left };
        }
        left.orphan = self.handed_over(index, Handed::Maybe, change);
        let seeker = self.records[index].end_seeking(change);
        left.was_handed_over = seeker.as_ref().is_some_and(|seeker| seeker.handed != Handed::No);
        let stays = departure.needs_clean_up || left.was_handed_over;

        // A token that was stored is gone when its clean-up ends, whichever command has removed it.
        let is_gone = !stays || departure.explains_nothing;
        self.announce(
            index,
            departure.was_removed || is_gone && place.is_some() && phase != Phase::Lost,
            change,
        );
        let record = &mut self.records[index];
        if stays {
            record.phase = if departure.explains_nothing { Phase::Lost } else { Phase::Leaving };
            record.place = place.filter(|_| !departure.was_removed);
            (record.holder, record.gone_on) = (None, record.gone_on.min(change.counts.next_event()));
        } else {
            self.records.remove(index);
        }
        match (seeker, phase) {
            (Some(seeker), _) => self.pass_on(*seeker, line, phase == Phase::Asking, change),
            // Until the store has answered the next claim, requests that do not wait stay behind it.
            (None, Phase::Releasing { .. }) if !line.has_limit() => {
                if let Some(next) = self.first_waiter(line) {
                    next.freed = Freed::Nothing;
                    next.set_refusal(Some(held_in_this_process()), change);
                }
            }
            (None, _) => {}
        }
        left
    }

    /// Leaves what a claim has learnt to the next one of its line. Otherwise, waiters that give up
    /// during an outage would report contention.
    fn pass_on(&mut self, mut seeker: Seeker, line: Line, was_asking: bool, change: &mut Change<'_>) {
        if was_asking && let Some(next) = self.first_waiter(line) {
            next.freed = seeker.freed.min(Freed::ByRival);
            next.set_refusal(seeker.refusal.take(), change);
        }
        seeker.set_refusal(None, change);
    }

    /// Tells the other claims that this one changes, and whether it has given up a place.
    fn announce(&mut self, index: usize, has_freed: bool, change: &mut Change<'_>) {
        let (owned, place) = (self.records[index].line, self.records[index].place);
        for other in (0..self.records.len()).filter(|other| *other != index) {
            let Record { phase, seeker: Some(seeker), .. } = &self.records[other] else { continue };
            let (is_asking, mut freed) = (*phase == Phase::Asking, Freed::Nothing);
            if has_freed && self.records[other].competes_with(place.map_or(owned, Line::Place)) {
                let explains = is_asking
                    && self.explains(&self.records[index], other, named(seeker.refusal.as_ref()))
                    && self.has_place_for(other);
                freed = if explains { Freed::ByPredecessor } else { Freed::ByRival };
            }
            let Some(seeker) = &mut self.records[other].seeker else { continue };
            seeker.freed = seeker.freed.max(freed);
            if seeker.is_extended || is_asking && freed != Freed::Nothing {
                seeker.wake(change);
            }
        }
    }

    /// Whether the token of `leaving` may be why the claim at `index` is refused, by rule 3.
    /// `holder` is the token that the refusal names. See also [`Self::has_place_for`].
    pub(super) fn explains(&self, leaving: &Record, index: usize, holder: Option<&OwnerToken>) -> bool {
        let Record { id, line, seeker: Some(seeker), .. } = &self.records[index] else { return false };
        let is_releasing = matches!(leaving.phase, Phase::Releasing { .. });
        if !(is_releasing || leaving.phase == Phase::Leaving) || !leaving.competes_with(*line) {
            return false;
        }
        let is_named = holder == Some(&leaving.token);
        // If all places are taken, the store names only one of the holders.
        if holder.is_some() && !is_named && !line.has_limit() {
            return false;
        }
        let is_rival_that_counts = if is_releasing && leaving.is_in_use() {
            seeker.request.unless_held
        } else {
            // With a limit, a rival can take the client's old place before it has freed its own.
            (if is_releasing { seeker.request.unless_held } else { is_named })
                || line.has_limit() && leaving.place.is_some()
        };
        leaving.gone_on < *id || is_rival_that_counts && seeker.retries < MAX_RETRIES
    }

    /// Whether the holders and the older claims of this process leave a place of a limit for a claim.
    /// Otherwise no token that leaves explains its refusal.
    pub(super) fn has_place_for(&self, index: usize) -> bool {
        let line = self.records[index].line;
        let is_ahead = |(other, record): &(usize, &Record)| {
            record.competes_with(line) && (record.is_in_use() || *other < index && record.seeker.is_some())
        };
        !line.has_limit()
            || self.records.iter().enumerate().filter(is_ahead).nth(line.places().len() - 1).is_none()
    }
}

/// The token that a refusal names.
pub(super) fn named(refusal: Option<&AcquireError>) -> Option<&OwnerToken> {
    match refusal {
        Some(AcquireError::Contended(holder)) => holder.token(),
        _ => None,
    }
}
