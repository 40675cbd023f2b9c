//! The queue of local requests (claims) for one key, and the state transitions that occur as they
//! acquire and release the lock.

use smallvec::SmallVec;

use super::fairness::{Fairness, ReleaseAnswer, StreakLimit};
use super::state::{ClaimState, Phase, Places, WaitState, held_in_this_process};
use super::{AnyLease, Sequence, Update};
use crate::clock::Moment;
use crate::lock::engine::background::Wakeups;
use crate::store::OwnerToken;

pub(super) struct KeyQueue {
    /// The local requests for this key. Those still acquiring the lock are in arrival order. One
    /// entry is stored inline, because most keys never have a second request.
    pub(super) claims: SmallVec<ClaimState, 1>,
    pub(super) fairness: Fairness,
    /// The leftovers that left `claims` while an attempt was in flight, each with the time at which
    /// it left. The reply to that attempt can still name their tokens.
    pub(super) removed_leftovers: Vec<(Moment, OwnerToken)>,
}

/// When the successful acquire command was sent, and when its reply arrived. The lock's lease is
/// measured from `sent`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) sent: Moment,
    pub(crate) answered: Moment,
}

/// Whether the token of a request that has ended may still be in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The token is not in the store, and no delayed command can still write it.
    Gone,
    /// A background cleanup is removing the token. The next request for the key waits for the
    /// removal.
    CleaningUp,
    /// The token may stay in the store for a long time, or a delayed command may still write it.
    /// The next request for the key does not wait for its removal.
    AwaitingExpiry,
}

impl KeyQueue {
    pub(super) fn new(fairness: Fairness) -> Self {
        Self { claims: SmallVec::new(), fairness, removed_leftovers: Vec::new() }
    }

    pub(super) fn index_of(&self, number: Sequence) -> Option<usize> {
        self.claims.iter().position(|claim| claim.number == number)
    }

    /// Inserts a request into the queue, sorted by when its acquire call began (`arrived`), and
    /// returns its index. This is usually the end of the queue. A call that first waited for
    /// another key, or that has restarted, goes ahead of newer calls.
    pub(super) fn insert(&mut self, claim: ClaimState, arrived: Moment) -> usize {
        let is_later =
            |other: &ClaimState| other.wait.as_ref().is_some_and(|wait| wait.options.arrived > arrived);
        let Some(index) = self.claims.iter().position(is_later) else {
            self.claims.push(claim);
            return self.claims.len() - 1;
        };
        self.claims.insert(index, claim);
        index
    }

    /// Returns the request that is blocking the one at `index`, if any: the local lock holder, or a
    /// request that is currently acquiring the same lock (rule 1 in `mod.rs`).
    pub(super) fn blocker(&self, index: usize, now: Moment) -> Option<&ClaimState> {
        let wants = self.claims[index].wants;
        // Do not wait behind a newer local request whose attempt has already failed. The store's
        // wait queue is ordered by arrival time, so we must join it with our own, earlier time. For
        // example, we arrived at t=1, a request in another process at t=2, and the newer local
        // request at t=3. Waiting behind t=3 would let t=2 overtake us.
        let is_later_and_refused = |at: usize, other: &ClaimState| {
            at > index
                && other.phase == Phase::Attempting
                && other.wait.as_ref().is_some_and(|wait| wait.refusals > 0)
        };
        let mut others = self.claims.iter().enumerate();
        let with_same_places = others
            .find(|(at, other)| other.blocks(wants, now) && !is_later_and_refused(*at, other))
            .map(|(_, other)| other);
        with_same_places
            .or_else(|| self.claims[..index].iter().find(|other| other.may_get_one_of(wants, now)))
    }

    /// Whether an earlier request for the same lock is unpolled, that is, its future is no longer
    /// polled.
    pub(super) fn is_behind_unpolled(&self, index: usize, now: Moment) -> bool {
        let wants = self.claims[index].wants;
        self.claims[..index].iter().any(|other| other.wants == wants && other.is_unpolled(now))
    }

    /// Wakes the next waiter so that it can try to acquire the lock, unless another request is
    /// blocking that waiter. Waiters whose futures are no longer being polled are skipped. Requests
    /// for different semaphore places are handled independently, so several may be woken.
    #[inline]
    pub(super) fn advance(&mut self, update: &mut Update<'_>) {
        match &mut self.claims[..] {
            [only] if only.phase == Phase::Waiting && only.is_polled(update.now) => {
                only.start_attempting(update)
            }
            [] | [_] => {}
            _ => self.advance_waiters(update),
        }
    }

    #[inline(never)]
    fn advance_waiters(&mut self, update: &mut Update<'_>) {
        // Check only the first of several waiters that want the same lock or semaphore places,
        // because the others cannot go before it. `searched` is what the last checked waiter
        // wanted. Remembering one value is enough, because a key's waiters nearly always want the
        // same thing.
        let mut searched = None;
        for index in 0..self.claims.len() {
            let claim = &self.claims[index];
            let is_candidate = claim.phase == Phase::Waiting && claim.is_polled(update.now);
            if !is_candidate || searched == Some(claim.wants) {
                continue;
            }
            searched = Some(claim.wants);
            if self.blocker(index, update.now).is_none() {
                self.claims[index].start_attempting(update);
            }
        }
    }

    fn first_waiter(&mut self, places: Places) -> Option<&mut WaitState> {
        self.claims.iter_mut().find(|claim| claim.waits_for(places))?.wait.as_deref_mut()
    }

    pub(super) fn hold(
        &mut self,
        index: usize,
        place: u8,
        holder: AnyLease,
        mut wakeups: Option<Wakeups>,
        update: &mut Update<'_>,
    ) {
        let claim = &mut self.claims[index];
        debug_assert_eq!(claim.phase, Phase::Attempting, "only an attempting claim takes a lock");
        debug_assert!(claim.wants.range().contains(&place), "a claim takes a place that it wants");
        claim.phase = Phase::Holding;
        claim.place = Some(place);
        claim.holder = Some(holder);
        let wants = claim.wants;
        if let Some(mut wait) = claim.end_acquisition(update) {
            wait.set_refusal(None, update);
            wakeups = wakeups.or(wait.wakeups);
        }
        if wants.has_limit()
            && let Some(next) = self.first_waiter(wants)
        {
            next.wakeups = wakeups;
            // The store has just granted a place, so any error saved on the next waiter is out of
            // date. Clear the error, because new requests could be rejected with it.
            next.set_refusal(None, update);
        }
    }

    pub(super) fn lose(&mut self, index: usize, update: &mut Update<'_>) {
        if self.claims[index].phase == Phase::Holding {
            self.claims[index].phase = Phase::AwaitingExpiry;
            self.announce_free(index, update);
        }
    }

    pub(super) fn request_ended(&mut self, index: usize, update: &mut Update<'_>) {
        let claim = &mut self.claims[index];
        claim.ended_at.get_or_insert_with(|| update.counts.next_sequence());
        if claim.phase == Phase::Holding {
            claim.phase = Phase::Releasing { pauses: false };
        }
    }

    /// Marks the claim at `index` as releasing its lock. Returns whether this process then has to
    /// pause before it acquires the key again, so that other processes get a chance. Returns `None`
    /// if the claim no longer has the lock, because the background task has already finished the
    /// release.
    pub(super) fn release(&mut self, index: usize, limit: StreakLimit, now: Moment) -> Option<bool> {
        if !self.claims[index].has_lock() {
            return None;
        }
        let pauses = self.fairness.releasing(now, limit, self.uses_all_places(self.claims[index].wants));
        self.claims[index].phase = Phase::Releasing { pauses };
        Some(pauses)
    }

    /// Whether this process may be using every place in `places`, leaving none for other
    /// processes. A fairness pause is needed only in that case.
    ///
    /// An ordinary lock has one place, so the result is always true. For a semaphore with N
    /// places, the result is true if N or more local requests hold or want a place, or if a local
    /// waiter was refused one.
    fn uses_all_places(&self, places: Places) -> bool {
        let Places::AtMost(limit) = places else { return true };
        let active = self.claims.iter().filter(|claim| claim.has_lock() || claim.wait.is_some());
        let mut waits = self.claims.iter().filter_map(|claim| claim.wait.as_ref());
        active.count() >= limit.get().into() || waits.any(|wait| wait.refusal.is_some())
    }

    /// Removes the claim from the queue or, if its token may still be stored, marks it as awaiting
    /// cleanup. `answer` is the outcome of the initial release command, if one was sent.
    pub(super) fn leave(
        &mut self,
        index: usize,
        presence: Presence,
        answer: Option<ReleaseAnswer>,
        update: &mut Update<'_>,
    ) {
        let ClaimState { phase, wants, .. } = self.claims[index];
        if let (Phase::Releasing { pauses }, Some(answer)) = (phase, answer) {
            self.fairness.released(update.now, answer, pauses);
        }
        // A shortcut for the usual case: the holder was the only request for this key, and its
        // token is gone.
        if presence == Presence::Gone && matches!(&self.claims[..], [only] if only.wait.is_none()) {
            return self.claims.clear();
        }
        let wait = self.claims[index].end_acquisition(update);
        // Notify the other requests that the lock may be free. A request that ends in the middle of
        // acquiring (`wait` is `Some`) has freed nothing, so it notifies no other request. If such
        // a request left a token in the store, its cleanup removes the token and then calls `leave`
        // again.
        if wait.is_none() {
            self.announce_free(index, update);
        }
        if presence == Presence::Gone {
            self.remember_leftover(index, update.now);
            self.claims.remove(index);
        } else {
            self.request_ended(index, update);
            let claim = &mut self.claims[index];
            claim.phase =
                if presence == Presence::CleaningUp { Phase::CleaningUp } else { Phase::AwaitingExpiry };
            claim.holder = None;
        }
        if let Some(mut wait) = wait {
            // The departing request was the one contacting the store, so pass its last error to the
            // waiter that takes over. Queued requests that time out fail with this error. Without
            // it, each of them would send an attempt of its own.
            if phase == Phase::Attempting
                && let Some(next) = self.first_waiter(wants)
            {
                next.is_refusal_outdated = wait.is_refusal_outdated;
                next.set_refusal(wait.refusal.take(), update);
            }
            wait.set_refusal(None, update);
        } else if matches!(phase, Phase::Releasing { .. })
            && presence == Presence::Gone
            && !wants.has_limit()
            && let Some(next) = self.first_waiter(wants)
        {
            // Reserve the released lock for the next waiter, by saving a "lock is held" error on
            // that waiter. A new request with a zero `max_wait` then fails with the saved error
            // instead of racing the waiter for the lock.
            next.is_refusal_outdated = false;
            next.set_refusal(Some(held_in_this_process()), update);
        }
    }

    /// Notifies requests competing with the claim at `index` that the lock may now be free.
    fn announce_free(&mut self, index: usize, update: &mut Update<'_>) {
        let freed = self.claims[index].places();
        for other in self.claims.iter_mut().filter(|other| other.competes_for(freed)) {
            let Some(wait) = &mut other.wait else { continue };
            wait.is_refusal_outdated = true;
            if wait.awaits_removal || other.phase == Phase::Attempting {
                wait.wake(update);
            }
        }
    }

    /// Panics if the queue's state is inconsistent. Debug builds call this after each update.
    pub(super) fn check_invariants(&self) {
        let mut last_arrival = Moment::ORIGIN;
        for claim in &self.claims {
            let is_acquiring = matches!(claim.phase, Phase::Waiting | Phase::Receiving | Phase::Attempting);
            debug_assert_eq!(claim.wait.is_some(), is_acquiring, "only an acquisition has a wait state");
            debug_assert!(
                !claim.has_lock() || claim.holder.is_some() && claim.place.is_some(),
                "a claim with the lock has a holder and a place"
            );
            debug_assert!(
                claim.phase != Phase::CleaningUp || claim.ended_at.is_some(),
                "a cleanup begins after its request has ended"
            );
            if let Some(wait) = &claim.wait {
                debug_assert!(last_arrival <= wait.options.arrived, "acquisitions are in order of arrival");
                last_arrival = wait.options.arrived;
            }
        }
    }
}
