//! Decides the next step of a request that is acquiring a lock. Rule numbers refer to [`super`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use super::handover::Handover;
use super::key_queue::KeyQueue;
use super::options::STEP_EVERY;
use super::state::{ClaimState, Phase, held_in_this_process, is_reservation};
use super::{AnyLease, Update};
use crate::clock::{Moment, OptionalMoment};
use crate::error::AcquireError;
use crate::lock::engine::background::Wakeups;
use crate::store::Holder;

/// How many requests for one key may try to acquire it concurrently without queueing (rule 7 in
/// `mod.rs`). The value matches the default `max_waiters`. Each update of a queue scans its claims,
/// so without a limit, 8,000 connections on one key delayed the other keys by 9 s.
const MAX_ATTEMPTS: usize = 100;
/// The maximum number of waiters across all keys. Each waiter uses a few KB, including its request.
pub(super) const MAX_WAITERS: usize = 20_000;
/// Limits one key's waiters to 1/16 of the unused `MAX_WAITERS` capacity, so that a few busy keys
/// cannot crowd out the rest. For example, with 12,000 waiters in the process, 8,000 slots are
/// unused, and a key accepts up to 500 waiters. In an otherwise idle process, a key can still reach
/// 1000, the highest allowed `max_waiters`.
const SHARE_OF_ONE_KEY: usize = 16;
/// How long a request sleeps before overtaking an earlier request whose future is unpolled. The
/// application may have suspended both futures and happened to resume the later one first. Sleeping
/// for tokio's minimum of 1 ms gives the earlier future a chance to resume as well.
const PAUSE_BEFORE_OVERTAKING: Duration = Duration::from_millis(1);

pub(crate) struct Next {
    pub(crate) step: Step,
    /// Whether the metrics should record contention: the lock had an active holder, as opposed to a
    /// leftover token from a finished request.
    pub(crate) is_contended: bool,
}

pub(crate) enum Step {
    /// Send an attempt to the store.
    Attempt,
    /// Accept the lock, which another local request has handed over, or which the store granted
    /// while the key was only tried. `sent` is when that command was sent.
    Take {
        sent: Moment,
    },
    /// Wait until `woken` is notified or `until` is reached, then query the table for the next
    /// step.
    Wait {
        woken: Arc<Notify>,
        until: Moment,
        reason: WaitReason,
    },
    Refuse(AcquireError),
    /// Give up, because another local request holds the lock. The field refers to that holder.
    RefuseFor(AnyLease),
    /// Restart with a new token. The background task revoked the old one because the request's
    /// future went unpolled for too long.
    Revoked,
}

/// The result of a failed acquire attempt.
pub(crate) struct Refusal {
    pub(crate) error: AcquireError,
    /// Whether this was the final attempt, so that the request must give up instead of retrying.
    pub(crate) is_last: bool,
}

/// What a request waits for.
pub(crate) enum WaitReason {
    /// Another local request holds the lock or is acquiring it. `waiters` is the number of requests
    /// queued between that request and this one.
    Behind { waiters: usize },
    /// The store refused the attempt. The request watches the key and retries after a delay.
    Store { inherited: Option<Wakeups> },
    /// An earlier request's token is still being removed from the store (rule 3 in `mod.rs`).
    Removal,
    /// Another local request is handing the lock over to this one, and the store has not replied
    /// yet.
    Handover,
    /// The request delays its attempt, either to let other processes acquire the lock, or to let
    /// earlier requests with unpolled futures run first (rule 4 in `mod.rs`).
    Pause,
}

impl Next {
    pub(super) fn of(step: Step) -> Self {
        Self { step, is_contended: false }
    }
}

// The helpers below that compute a step return `None` only if there is a bug. They rely on two
// invariants. First, `step` is called only for a request that is still acquiring its lock. Second,
// a `Waiting` request is always blocked by another request, because `advance` would otherwise have
// moved it to `Attempting`.
impl KeyQueue {
    pub(super) fn step(&mut self, index: usize, update: &mut Update<'_>) -> Next {
        match self.claims[index].phase {
            // The handover timed out: the previous holder's future is blocked or is no longer being
            // polled.
            Phase::Receiving if !self.claims[index].is_polled(update.now) => {
                self.receive(index, Handover::Unanswered, update)
            }
            Phase::Attempting if self.claims[index].token_state.is_leftover() => {
                return Next::of(Step::Revoked);
            }
            Phase::Attempting if self.has_to_wait_again(index, update.now) => {
                self.claims[index].phase = Phase::Waiting
            }
            _ => {}
        }
        if let ClaimState { phase: Phase::Waiting, wait: Some(wait), .. } = &mut self.claims[index] {
            wait.steps_by(update.now);
        }
        // Recheck whose turn it is. If the request ahead is no longer being polled, this request
        // may now try to acquire the lock.
        self.advance(update);
        let next = match self.claims[index].phase {
            Phase::Waiting => self.waiting(index, update),
            Phase::Receiving => self.receiving(index).map(Next::of),
            _ => self.attempting(index, update).map(Next::of),
        };
        debug_assert!(next.is_some(), "a claim that steps has a wait state, and a waiting one has a blocker");
        next.unwrap_or(Next::of(Step::Revoked))
    }

    pub(super) fn refused(&mut self, index: usize, refusal: Refusal, update: &mut Update<'_>) -> Next {
        let Refusal { error, is_last } = refusal;
        let is_contended = matches!(error, AcquireError::Contended(_));
        let claim = &mut self.claims[index];
        debug_assert_eq!(claim.phase, Phase::Attempting, "only an attempting claim makes attempts");
        // If the background task revoked the token during the attempt, discard the error and
        // restart with a new token. The error is unreliable, because the reported lock holder could
        // be this request's own revoked token.
        let Some(wait) = claim.wait.as_mut().filter(|_| !claim.token_state.is_leftover()) else {
            update.deferred().errors.push(error);
            return Next::of(Step::Revoked);
        };
        wait.refusals += 1;
        wait.sent_at = OptionalMoment::NONE;
        wait.set_refusal(Some(error.clone()), update);
        // The request should be polled again within `STEP_EVERY`. Record that deadline so that a
        // future that is no longer polled can be detected.
        wait.steps_by(update.now + STEP_EVERY);
        let step = if is_last {
            Step::Refuse(error)
        } else if wait.current_refusal().is_none() {
            // This process released the lock while the attempt was in flight, so retry without a
            // backoff.
            self.step(index, update).step
        } else {
            let reason = WaitReason::Store { inherited: wait.wakeups.take() };
            self.wait(index, update.now + STEP_EVERY, reason).unwrap_or(Step::Revoked)
        };
        Next { step, is_contended }
    }

    /// Whether a request must stop sending attempts and go back to waiting. This happens if another
    /// local request has acquired the lock, or if an older request now takes priority. The older
    /// request may have been unpolled until now, or busy acquiring another key.
    ///
    /// There are two exceptions. A request with no time left to wait keeps going. So does a request
    /// whose token may already be in the store, because only another attempt can show whether it
    /// holds the lock.
    fn has_to_wait_again(&self, index: usize, now: Moment) -> bool {
        let claim = &self.claims[index];
        let has_time = claim.wait.as_ref().is_some_and(|wait| wait.options.has_time(now));
        let is_ahead = |earlier: &ClaimState| {
            earlier.wants == claim.wants && earlier.is_polled(now) || earlier.may_get_one_of(claim.wants, now)
        };
        let is_holder = |other: &ClaimState| other.has_lock() && other.blocks(claim.wants, now);
        has_time
            && (self.claims[..index].iter().any(is_ahead) || self.claims.iter().any(is_holder))
            && !claim.token_state.has_traces()
    }

    fn attempting(&mut self, index: usize, update: &mut Update<'_>) -> Option<Step> {
        let removals = self.waits_for_removals(index, update.now);
        let passes_unpolled = self.is_behind_unpolled(index, update.now);
        let pause_until = self.fairness.pause_until();
        let wait = self.claims[index].wait.as_mut()?;
        wait.waker = None;
        wait.steps_by(update.now + wait.options.command_timeout);
        if let Some(sent) = wait.handed_over_at.take() {
            return Some(Step::Take { sent });
        }
        if let Some(until) = removals {
            return self.wait(index, until, WaitReason::Removal);
        }
        // Wait until the fairness pause ends, so that other processes can acquire the lock. Even a
        // request whose `max_wait` has elapsed must wait. If such requests were exempt, a steady
        // stream of them could starve the other processes.
        if update.now < pause_until {
            return self.wait(index, pause_until, WaitReason::Pause);
        }
        // Yield once before overtaking earlier requests whose futures are unpolled (rule 4 in
        // `mod.rs`). Futures that were suspended together, for example in one stream, resume in
        // arbitrary order, and the first to resume would otherwise jump the queue.
        if passes_unpolled && wait.is_admitted && !wait.has_yielded {
            wait.has_yielded = true;
            return self.wait(index, update.now + PAUSE_BEFORE_OVERTAKING, WaitReason::Pause);
        }
        wait.has_yielded = false;
        // A reservation ends with the attempt. Later attempts cannot overtake it any more, and if
        // the store hangs, the reservation would make a free lock look busy.
        if wait.current_refusal().is_none_or(is_reservation) {
            wait.refusal = None;
        }
        wait.is_refusal_outdated = false;
        wait.sent_at = OptionalMoment::of(update.now);
        wait.releases = None;
        if self.claims.len() > 1 {
            self.claims[index].wait.as_mut()?.releases = self.releases_for(index, update.now);
        }
        Some(Step::Attempt)
    }

    /// Waits for the result of a handover to this request, even beyond `max_wait`, because the
    /// request may already own the lock.
    fn receiving(&mut self, index: usize) -> Option<Step> {
        let wait = self.claims[index].wait.as_mut()?;
        let woken = Arc::clone(wait.waker.insert(Arc::default()));
        Some(Step::Wait { woken, until: wait.unpolled_from, reason: WaitReason::Handover })
    }

    /// Chooses the next step for a request queued behind another local request: wait, give up, or
    /// send an acquire attempt out of turn.
    fn waiting(&mut self, index: usize, update: &mut Update<'_>) -> Option<Next> {
        let now = update.now;
        let claim = &self.claims[index];
        let wants = claim.wants;
        let wait = claim.wait.as_ref()?;
        let options = wait.options;
        let blocker = self.blocker(index, now)?;
        // Whether the request ahead wants exactly the same lock or semaphore places as we do. Only
        // then does its failure imply that our attempt would fail too.
        let is_rival = blocker.wants == wants;
        let refusal = blocker.wait.as_ref().and_then(|wait| wait.current_refusal());
        let removals = self.waits_for_removals(index, now);

        let waiters = self.claims[..index].iter().filter(|other| other.waits_for(wants)).count();
        let was_admitted = wait.is_admitted;
        let is_admitted =
            was_admitted || options.waits() && self.has_room(index, waiters, refusal.is_some(), update);
        if is_admitted && now < options.give_up_at {
            // The metrics count this wait as contention only if a running request wants the same
            // lock or places. They do not count the first waiter for an ordinary lock while it
            // merely waits for a finished request's release.
            let is_contended = is_rival && (waiters > 0 || wants.has_limit() || removals.is_none());
            update.counts.waiters += usize::from(!was_admitted);
            self.claims[index].wait.as_mut()?.is_admitted = true;
            let until = options.give_up_at.min(now + STEP_EVERY);
            let step = self.wait(index, until, WaitReason::Behind { waiters })?;
            return Some(Next { step, is_contended });
        }

        // The request cannot wait, because its `max_wait` is zero or has elapsed, or the queue is
        // full. Choose the error to reject it with, or `None` if the lock might be free.
        let refuse = if !is_rival && waiters == 0 {
            None
        } else if options.waits() && !is_admitted {
            Some(Step::Refuse(AcquireError::QueueFull))
        } else if blocker.phase != Phase::Holding && removals.is_none() && self.has_removals_ahead(index) {
            // The request has waited in vain for the removal of a token. What blocks it may be only
            // that token, or a refusal from the time before that token's request ended.
            None
        } else if let Some(holder) = &blocker.holder {
            Some(Step::RefuseFor(Weak::clone(holder)))
        } else if let Some(error) = blocker.wait.as_ref().and_then(|wait| wait.shared_evidence()) {
            Some(Step::Refuse(error.clone()))
        } else if let Some(store_error @ AcquireError::Store(_)) = refusal.filter(|_| is_admitted) {
            // The request ahead got a store error, so fail immediately with the same error. Waiting
            // for finished requests' tokens to be removed (rule 3 in `mod.rs`) would not help while
            // the store is failing.
            return Some(Next::of(Step::Refuse(store_error.clone())));
        } else {
            let has_received = blocker.wait.as_ref().is_some_and(|wait| wait.handed_over_at.is_some());
            (blocker.phase == Phase::Receiving || has_received).then(|| Step::Refuse(held_in_this_process()))
        };
        if self.is_flooded(index, now) {
            return Some(Next::of(
                refuse.unwrap_or(Step::Refuse(AcquireError::Contended(Holder::assumed()))),
            ));
        }
        let Some(refuse) = refuse else {
            // Let the request send one attempt out of turn instead of rejecting it (rule 2 in
            // `mod.rs`).
            self.claims[index].phase = Phase::Attempting;
            return self.attempting(index, update).map(Next::of);
        };
        match removals {
            Some(until) => self.wait(index, until, WaitReason::Removal).map(Next::of),
            None => Some(Next::of(refuse)),
        }
    }

    /// Whether the request at `index` may join the queue without exceeding the waiter limits.
    /// `waiters` is the number of waiters ahead of it. `is_refused` is true if the first request's
    /// last attempt failed, which suggests that a semaphore has no free places.
    fn has_room(&self, index: usize, waiters: usize, is_refused: bool, update: &Update<'_>) -> bool {
        let ClaimState { wants, wait: Some(wait), .. } = &self.claims[index] else { return false };
        let mut most = wait.options.max_waiters;
        // Do not reject a request for which a semaphore place may be free. Local requests acquire
        // places one at a time, so a burst queues here even when there are places for all. For
        // example, if running local requests hold 3 of 10 places, allow `max_waiters` + 7 waiters.
        if wants.has_limit() && !is_refused {
            let is_used = |other: &&ClaimState| {
                other.has_lock() && other.ended_at.is_none() && other.competes_for(*wants)
            };
            most += wants.range().len().saturating_sub(self.claims.iter().filter(is_used).count());
        }
        waiters < most && waiters * SHARE_OF_ONE_KEY < MAX_WAITERS.saturating_sub(update.counts.waiters)
    }

    /// Whether so many earlier requests are trying to acquire the lock that the request at `index`
    /// must not try too (rule 7 in `mod.rs`). Requests that wait for a token's removal count,
    /// because they send their attempts next. Queued waiters do not: `has_room` limits them.
    fn is_flooded(&self, index: usize, now: Moment) -> bool {
        let ClaimState { wants, wait: Some(wait), .. } = &self.claims[index] else { return false };
        // All admitted waiters may give up together, and a burst must be able to fill a semaphore.
        let most = MAX_ATTEMPTS.max(wait.options.max_waiters).max(wants.range().len());
        let is_trying =
            |other: &&ClaimState| other.wants == *wants && other.is_polled(now) && !other.is_queued();
        index >= most && self.claims[..index].iter().filter(is_trying).count() >= most
    }

    /// If this request must wait for finished requests' tokens to be removed, returns the time at
    /// which to check again (rule 3 in `mod.rs`).
    fn waits_for_removals(&self, index: usize, now: Moment) -> Option<Moment> {
        let wait = self.claims[index].wait.as_ref().filter(|_| self.has_removals_ahead(index))?;
        let end = wait.awaits_removals_from + wait.options.overtime();
        (now < end).then(|| end.min(now + STEP_EVERY))
    }

    fn has_removals_ahead(&self, index: usize) -> bool {
        self.claims.len() > 1
            && self.claims.iter().any(|other| other.must_be_removed_before(&self.claims[index]))
    }

    fn wait(&mut self, index: usize, until: Moment, reason: WaitReason) -> Option<Step> {
        let wait = self.claims[index].wait.as_mut()?;
        wait.steps_by(until);
        wait.awaits_removal = matches!(reason, WaitReason::Removal);
        // Use a fresh `Notify` for each wait, so that a stale wakeup from the previous wait cannot
        // trigger an attempt.
        let woken = Arc::clone(wait.waker.insert(Arc::default()));
        Some(Step::Wait { woken, until, reason })
    }
}
