//! Chooses which waiting request of this process receives a lock directly from its holder, and
//! tells that request whether the handover succeeded.
//!
//! The holder moves the first waiter to the `Receiving` phase, sends one command, and reports the
//! result (`claim/handover.rs`). The receiver accepts the lock when it is next polled, without
//! contacting the store.
//!
//! If the receiver is dropped while the command is in flight, its cleanup is deferred until the
//! result is known, because an earlier release could overtake the handover. If the receiver's
//! future stops being polled, the lock is [released in the background](super::revoke).

use std::sync::Arc;

use super::key_queue::KeyQueue;
use super::options::AcquireOptions;
use super::state::{ClaimState, Phase, held_in_this_process};
use super::{ClaimId, Update};
use crate::clock::Moment;
use crate::store::OwnerToken;

/// The waiting request that a lock is handed over to.
pub(crate) struct Recipient {
    pub(crate) id: ClaimId,
    pub(crate) token: OwnerToken,
    pub(crate) options: AcquireOptions,
    /// When the request stops waiting for the handover's result, and treats it as unanswered.
    pub(crate) waits_until: Moment,
}

/// The result of a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    Done {
        sent: Moment,
    },
    /// The handover did not happen, for example because the previous holder had lost the lock or
    /// another process is next in line.
    Refused,
    /// No reply arrived. The store may have executed the command, or may still do so.
    Unanswered,
}

impl KeyQueue {
    /// Chooses which waiter receives the lock from the holder at `index`: the first waiter whose
    /// `max_wait` has not elapsed.
    pub(super) fn choose_receiver(
        &mut self,
        index: usize,
        giver: &ClaimId,
        now: Moment,
    ) -> Option<Box<Recipient>> {
        let wants = self.claims[index].wants;
        // Semaphore places are never handed over. A place holder does not block the next waiter,
        // so that waiter sends its own attempts and may already have acquired another place.
        if wants.has_limit() || self.claims.len() == 1 {
            return None;
        }
        let is_ready = |claim: &ClaimState| {
            let Some(wait) = claim.wait.as_ref().filter(|_| claim.waits_for(wants)) else { return false };
            wait.is_admitted && now < wait.options.give_up_at && claim.is_polled(now)
        };
        let next = self.claims.iter().position(is_ready)?;
        // Do not hand the lock to `next` if an older waiter is unpolled. That waiter may only be
        // unpolled because its task was busy with the holder's work. A normal release gives it a
        // chance to get the lock.
        if self.is_behind_unpolled(next, now) {
            return None;
        }
        let giver_token_state = Arc::clone(&self.claims[index].token_state);
        let claim = &mut self.claims[next];
        let wait = claim.wait.as_mut()?;
        let options = wait.options;
        // The receiver waits for two command timeouts, because the holder may need two commands
        // before it reports a result: the handover and, if the store rejects that with an error, a
        // plain release.
        let longest = options.command_timeout * 2;
        claim.phase = Phase::Receiving;
        claim.token_state.begin_hand_over(giver_token_state, now + longest + options.ttl);
        wait.unpolled_from = now + longest;
        let id = ClaimId { key: giver.key.clone(), number: claim.number };
        let token = claim.token_state.token.clone();
        Some(Box::new(Recipient { id, token, options, waits_until: wait.unpolled_from }))
    }

    /// Delivers the result of a handover to the receiving request. If the handover failed, the
    /// request next sends its own acquire attempt.
    pub(super) fn receive(&mut self, index: usize, result: Handover, update: &mut Update<'_>) {
        let claim = &mut self.claims[index];
        debug_assert_eq!(claim.phase, Phase::Receiving, "a hand-over has one result");
        claim.start_attempting(update);
        let Some(wait) = &mut claim.wait else { return };
        wait.steps_by(update.now);
        match result {
            Handover::Done { sent } => wait.handed_over_at = Some(sent),
            Handover::Refused => claim.token_state.not_stored(),
            Handover::Unanswered => {}
        }
        if result != Handover::Unanswered {
            update.deferred().token_states.extend(claim.token_state.hand_over_answered());
            // Reserve the lock for this waiter. Without this, a new request with a zero `max_wait`
            // would send its own attempt and could overtake this waiter.
            wait.set_refusal(Some(held_in_this_process()), update);
        }
    }
}
