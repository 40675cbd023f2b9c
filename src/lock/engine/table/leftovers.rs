//! Tells a holder from a *leftover*: a token of this process under which no work runs, and which
//! is still being removed. A leftover keeps the store from granting the lock, but the lock is not
//! busy. A caller that was told "busy" would skip work that no other caller does (rule 6 in
//! [`super`]).

use super::key_queue::{KeyQueue, Presence};
use super::state::{ClaimState, Phase, Releases};
use super::{ClaimId, Table, Update};
use crate::clock::{Moment, OptionalMoment};
use crate::store::Holder;

/// What has kept the store from granting a lock.
pub(crate) enum Obstacle {
    /// The lock is really busy, and not because of a local request that the table tracks. Usually
    /// another process holds it. The key may also be reserved for a waiting process, held by
    /// `hold_at_least`, or left free briefly for clients that do not queue.
    Other,
    /// Another request of this process, which holds the lock or is about to.
    LocalRequest,
    /// A leftover. The request's next step waits for its removal.
    Leftover,
    /// A leftover whose removal takes too long, which is a failure of the store.
    StuckLeftover,
}

impl Table {
    /// Whether the claim `id` is behind a release or a cleanup that the store has not confirmed.
    pub(crate) fn is_behind_removal(&self, id: &ClaimId, now: Moment) -> bool {
        let is_behind = |queue: &mut KeyQueue, index: usize, _: &mut Update<'_>| {
            let mut others =
                queue.claims.iter().filter(|other| other.competes_for(queue.claims[index].wants));
            others.any(|other| matches!(other.phase, Phase::Releasing { .. } | Phase::CleaningUp))
        };
        self.update(id, now, is_behind).unwrap_or(false)
    }

    /// Lets requests send their attempts without waiting for the leftover `id`, whose release gets no
    /// connection. They then fail as quickly as those for other keys. If an attempt does reach the store,
    /// and the leftover may have blocked it, [`obstacle`](Self::obstacle) makes the request wait after all.
    pub(crate) fn removal_has_no_connection(&self, id: &ClaimId, now: Moment) {
        self.update(id, now, |queue, index, update| {
            if queue.claims[index].phase == Phase::CleaningUp && queue.claims[index].is_leftover(now) {
                queue.leave(index, Presence::AwaitingExpiry, None, update);
                queue.claims[index].is_removal_skipped = true;
            }
        });
    }

    /// Examines the `holder` with which the store has refused the last attempt of the claim `id`.
    pub(crate) fn obstacle(&self, id: &ClaimId, holder: &Holder, now: Moment) -> Obstacle {
        let examine =
            |queue: &mut KeyQueue, index, update: &mut Update<'_>| queue.obstacle(index, holder, update);
        self.update(id, now, examine).unwrap_or(Obstacle::Other)
    }
}

impl ClaimState {
    /// Whether only a cleanup still uses the token. A lost lock whose work is running has a holder,
    /// and a cooldown is meant to refuse other requests.
    fn is_leftover(&self, now: Moment) -> bool {
        let has_cooldown = self.cooldown_end.get().is_some_and(|until| now < until);
        matches!(self.phase, Phase::CleaningUp | Phase::AwaitingExpiry)
            && self.holder.is_none()
            && !has_cooldown
    }
}

impl KeyQueue {
    /// Returns the pending releases for the attempt that the claim at `index` is about to send.
    #[cold]
    pub(super) fn releases_for(&self, index: usize, now: Moment) -> Option<Box<Releases>> {
        let claim = &self.claims[index];
        let token_since = claim.wait.as_ref()?.token_since;
        let mut releases: Option<Box<Releases>> = None;
        for other in &self.claims {
            if other.is_removal_skipped && other.competes_for(claim.wants) {
                releases.get_or_insert_default().has_skipped_removal = true;
            }
            let was_awaited = other.must_be_removed_before(claim);
            let is_stuck = was_awaited && other.ended_at.is_some_and(|at| at < token_since);
            // A more recent release counts only for an ordinary lock. A full semaphore nearly
            // always has a release in flight, and is busy nevertheless.
            let is_being_released = other.has_lock()
                && (was_awaited || other.ended_at.is_some())
                && other.places() == claim.wants;
            if is_stuck || is_being_released {
                let releases = releases.get_or_insert_default();
                releases.is_removal_stuck |= is_stuck && other.token_state.traces().may_hold_lock();
                // Do not copy the tokens of leftovers, which `obstacle` finds in `claims` and in
                // `removed_leftovers`. While the store hangs, each attempt leaves one, so the copies
                // would need memory that grows with the square of the number of attempts.
                if !other.is_leftover(now) {
                    releases.tokens.push(other.token_state.token.clone());
                }
            }
        }
        releases
    }

    /// If the claim at `index` is a leftover, keeps its token for the attempts that are in flight.
    pub(super) fn remember_leftover(&mut self, index: usize, now: Moment) {
        if !self.claims[index].is_leftover(now) {
            return;
        }
        self.removed_leftovers.push((now, self.claims[index].token_state.token.clone()));
        // A request that is never polled again must not keep tokens here forever.
        let sent_at = |other: &ClaimState| {
            other.wait.as_ref()?.sent_at.get().filter(|_| !other.token_state.is_leftover())
        };
        let oldest = self.claims.iter().filter_map(sent_at).min();
        self.removed_leftovers.retain(|(removed_at, _)| oldest.is_some_and(|oldest| oldest <= *removed_at));
    }

    fn obstacle(&mut self, index: usize, holder: &Holder, update: &mut Update<'_>) -> Obstacle {
        let is_named = |other: &ClaimState| holder.token() == Some(&other.token_state.token);
        let is_local = self.claims.iter().any(is_named);
        let is_leftover = self.claims.iter().any(|other| is_named(other) && other.is_leftover(update.now));
        let ClaimState { wants, wait: Some(wait), .. } = &mut self.claims[index] else {
            return Obstacle::Other;
        };
        let Releases { tokens, is_removal_stuck, has_skipped_removal } =
            wait.releases.take().map(|boxed| *boxed).unwrap_or_default();
        // A token that the store still has after its cleanup, as after a failover, is no leftover.
        let sent_at = wait.sent_at.get().unwrap_or(update.now);
        let mut removed = self.removed_leftovers.iter();
        let is_leftover =
            is_leftover || removed.any(|(at, token)| *at >= sent_at && holder.token() == Some(token));
        // The store names only one holder of a semaphore, so the leftover may have another place.
        if is_removal_stuck && wants.has_limit() {
            return Obstacle::StuckLeftover;
        }
        let may_be_leftover = is_leftover || has_skipped_removal && wants.has_limit();
        if !may_be_leftover && !holder.token().is_some_and(|token| tokens.contains(token)) {
            // One local holder says nothing about the other places of a semaphore.
            return if is_local && !wants.has_limit() { Obstacle::LocalRequest } else { Obstacle::Other };
        }
        // The request may wait for a removal beyond its `max_wait`, for one `overtime`.
        let from = update.now.min(wait.options.give_up_at.max(wait.options.since));
        if is_removal_stuck || update.now >= from + wait.options.overtime() {
            return Obstacle::StuckLeftover;
        }
        // Wait for the leftover, as if this request had arrived just now (rule 3).
        wait.token_since = update.counts.next_sequence();
        wait.awaits_removals_from = from;
        wait.sent_at = OptionalMoment::NONE;
        wait.set_refusal(None, update);
        // A late attempt may have stored the token again, even in another place of its semaphore.
        // The request has to wait for the cleanup's next release, or it would retry without a pause.
        for other in &mut self.claims {
            if (is_named(other) || other.is_removal_skipped) && other.is_leftover(update.now) {
                (other.phase, other.place, other.is_removal_skipped) = (Phase::CleaningUp, None, false);
            }
        }
        Obstacle::Leftover
    }
}
