//! Decides whether a token needs a cleanup when its request ends, or when the request's future is
//! no longer polled.
//!
//! **The token of an overdue claim is taken back if it may hold the lock.** The claim itself keeps
//! its position among the waiters. If its request is polled again, the next step is
//! [`Step::TakenBack`](super::Step::TakenBack), and the request continues with a new token, because
//! the cleanup could remove the old one while the work runs.
//!
//! `claim/take_back.rs` decides when to call this module, and documents the timing.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::task_tracker::TaskTrackerToken;

use super::fairness::ReleaseAnswer;
use super::handover::{Handover, Recipient};
use super::key::TableKey;
use super::key_queue::{KeyQueue, Presence};
use super::options::{AcquireOptions, GRACE};
use super::state::{ClaimState, Phase};
use super::step::{Next, Step};
use super::token_state::{Disposal, TokenState};
use super::{ClaimId, State, Table, Update};
use crate::clock::Moment;

/// The minimum interval between scans for requests that are no longer being polled. Each scan
/// visits every key in the table, so requests that stall close together are handled in one scan.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// A token that the store may have, and that no request uses. The caller has to start its cleanup.
pub(crate) struct Abandoned {
    /// The entry that stays in the table until the cleanup has ended.
    pub(crate) id: ClaimId,
    pub(crate) token_state: Arc<TokenState>,
    /// The request asked for any free place (permit) of an `at_most` semaphore, not for a specific
    /// one.
    pub(crate) wants_any_place: bool,
}

/// Follow-up work for the caller to do outside the table's mutex after a request abandons its
/// token.
#[derive(Default)]
#[must_use]
pub(crate) struct Left {
    pub(crate) abandoned: Option<Abandoned>,
    /// Set if a drain need not wait for the lock token any more, usually because no cleanup is
    /// needed. Dropping this value can wake the drain, so it must be dropped outside the table's
    /// mutex.
    task: Option<TaskTrackerToken>,
}

/// How a held lock ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldEnd {
    /// The lock has to stay held after its work has ended, as for a finished job. A cleanup then
    /// extends the lock instead of releasing it.
    pub(crate) is_kept: bool,
    /// The answer to the first release, if one was sent.
    pub(crate) answer: Option<ReleaseAnswer>,
}

impl<H> Table<H> {
    /// Ends a claim. `hold` says how its lock was released, and is `None` if the acquisition failed
    /// or was dropped.
    pub(crate) fn end_claim(&self, id: &ClaimId, hold: Option<HoldEnd>, now: Moment) -> Left {
        let end = |queue: &mut KeyQueue<H>, index: usize, update: &mut Update<'_>| {
            if queue.claims[index].phase == Phase::Receiving {
                // The request was dropped while a lock is being handed over to it. A release sent
                // now could reach the store before the handover and remove nothing, so the cleanup
                // starts only when the result is known, in `handed_over`. Until then, a drain waits
                // only for the previous holder: if it also waited for this claim, it would count
                // one lock twice.
                queue.detach(index, update);
                return Left { abandoned: None, task: queue.claims[index].token_state.take_task() };
            }
            queue.end_claim(index, id, hold, update)
        };
        let left = self.update(id, now, end);
        debug_assert!(left.is_some(), "a claim stays in the table until it ends, and ends once");
        left.unwrap_or_default()
    }

    /// Delivers the result of a handover command to the receiving request. If that request has been
    /// dropped, ends its claim.
    pub(crate) fn handed_over(&self, receiver: &Recipient, result: Handover, now: Moment) -> Left {
        let report = |queue: &mut KeyQueue<H>, index: usize, update: &mut Update<'_>| {
            // The result of a handover can be so late that the receiving request has continued
            // without it, with a new token. So the result applies only if the token is still the
            // same.
            let claim = &queue.claims[index];
            if claim.phase == Phase::Receiving && claim.token_state.token == receiver.token {
                queue.receive(index, result, update);
                if queue.claims[index].detached_at.is_some() {
                    // The request has ended, so this may be the last reference to its token state,
                    // which must be dropped outside the mutex.
                    update.deferred().token_states.push(Arc::clone(&queue.claims[index].token_state));
                    return queue.end_claim(index, &receiver.id, None, update);
                }
            }
            Left::default()
        };
        self.update(&receiver.id, now, report).unwrap_or_default()
    }

    /// Lets a request continue with the new token in `token_state`, after its old token was taken
    /// back because its future was not polled. The claim keeps its position among the waiters.
    /// Returns its next step, and the cleanup that the caller may have to start for the old token.
    pub(crate) fn restart(
        &self,
        id: &ClaimId,
        token_state: Arc<TokenState>,
        options: &AcquireOptions,
    ) -> (Next<H>, Left) {
        let restart = |queue: &mut KeyQueue<H>, index: usize, update: &mut Update<'_>| {
            let left = queue.retire_token(index, &id.key, update);
            let claim = &mut queue.claims[index];
            claim.token_state = token_state;
            if let Some(wait) = &mut claim.wait {
                debug_assert_eq!(wait.options.arrived, options.arrived, "a request keeps its rank");
                wait.options = *options;
                // The request now waits until its old token has been removed. Otherwise the store
                // could refuse it because that token still holds the lock.
                wait.token_since = update.counts.next_sequence();
                wait.handed_over_at = None;
                wait.set_refusal(None, update);
            }
            (queue.step(index, update), left)
        };
        self.update(id, options.since, restart)
            .unwrap_or_else(|| (Next::of(Step::TakenBack), Left::default()))
    }

    /// Finds requests whose futures are no longer being polled, and wakes the waiters blocked
    /// behind them. Takes back and returns any of their tokens that may hold a lock; the caller
    /// must start a cleanup for each. Also returns the time of the next scan, or `None` if no
    /// acquisition is in progress.
    ///
    /// If the locker `is_draining`, the drain stops waiting for overdue claims that cannot have a
    /// lock.
    pub(crate) fn take_back(
        &self,
        now: Moment,
        is_draining: bool,
    ) -> (Vec<(Abandoned, AcquireOptions)>, Option<Moment>) {
        // This is declared before the mutex is locked, so that it is dropped after the unlock.
        let mut deferred = None;
        let State { queues, counts, is_supervised, .. } = &mut *self.state.lock();
        if counts.acquiring == 0 {
            *is_supervised = false;
            return (Vec::new(), None);
        }
        let mut update = Update { now, counts, deferred: &mut deferred };
        let mut taken_back = Vec::new();
        // Scan again within `GRACE`. Requests added after this scan do not schedule their own, and
        // can become overdue that soon.
        let mut next = now + GRACE;
        for (key, queue) in queues {
            // Iterate backwards, so that removing or appending an entry does not shift the indexes
            // still to be visited.
            for index in (0..queue.claims.len()).rev() {
                let claim = &queue.claims[index];
                let Some(wait) = &claim.wait else { continue };
                let options = wait.options;
                if now < wait.overdue_at {
                    if claim.phase != Phase::Waiting {
                        next = next.min(wait.overdue_at);
                    }
                    continue;
                }
                let left = queue.take_back(index, key, is_draining, &mut update);
                taken_back.extend(left.abandoned.map(|abandoned| (abandoned, options)));
                update.deferred().tasks.extend(left.task);
            }
            queue.advance(&mut update);
        }
        (taken_back, Some(next.max(now + SEARCH_PAUSE)))
    }
}

impl<H> KeyQueue<H> {
    pub(super) fn end_claim(
        &mut self,
        index: usize,
        id: &ClaimId,
        hold: Option<HoldEnd>,
        update: &mut Update<'_>,
    ) -> Left {
        let HoldEnd { is_kept, answer } = hold.unwrap_or(HoldEnd { is_kept: false, answer: None });
        let claim = &self.claims[index];
        let (presence, left) = match claim.token_state.abandon(is_kept) {
            Disposal::Nothing(task) => (Presence::Gone, Left { abandoned: None, task }),
            Disposal::StartCleanup => {
                let abandoned = claim.abandoned(id.clone());
                let presence = if is_kept { Presence::Lingering } else { Presence::Leaving };
                (presence, Left { abandoned: Some(abandoned), task: None })
            }
            Disposal::CleanupRuns => {
                self.await_cleanup_again(index);
                (Presence::Gone, Left::default())
            }
        };
        self.leave(index, presence, answer, update);
        left
    }

    /// Handles the request at `index`, whose future was not polled in time. If its token may hold
    /// the lock, the token is given to a cleanup.
    fn take_back(
        &mut self,
        index: usize,
        key: &TableKey,
        is_draining: bool,
        update: &mut Update<'_>,
    ) -> Left {
        let claim = &self.claims[index];
        let Some(wait) = claim.wait.as_ref().filter(|_| !claim.token_state.is_abandoned()) else {
            return Left::default();
        };
        if claim.phase == Phase::Receiving {
            // The handover to this request timed out because the previous holder's future is no
            // longer being polled. Treat the command as unanswered.
            let id = claim.id(key);
            self.receive(index, Handover::Unanswered, update);
            let request_was_dropped = self.claims[index].detached_at.is_some();
            return if request_was_dropped {
                self.end_claim(index, &id, None, update)
            } else {
                Left::default()
            };
        }
        if !claim.token_state.traces().may_hold_lock() {
            return Left {
                abandoned: None,
                task: is_draining.then(|| claim.token_state.take_task()).flatten(),
            };
        }
        if update.now < wait.overdue_at + wait.options.extra_grace {
            return Left::default();
        }
        debug_assert_eq!(claim.phase, Phase::Asking, "the store has no trace of a waiting claim");
        self.retire_token(index, key, update)
    }

    /// Gives up the token of the claim at `index`, and asks for a cleanup if the token may be
    /// stored. The claim keeps its position in the queue.
    fn retire_token(&mut self, index: usize, key: &TableKey, update: &mut Update<'_>) -> Left {
        match self.claims[index].token_state.abandon(false) {
            Disposal::Nothing(task) => Left { abandoned: None, task },
            Disposal::StartCleanup => {
                let entry = self.claims[index].leaving(update.counts.next_sequence());
                let abandoned = entry.abandoned(entry.id(key));
                self.claims.push(entry);
                Left { abandoned: Some(abandoned), task: None }
            }
            Disposal::CleanupRuns => {
                self.await_cleanup_again(index);
                Left::default()
            }
        }
    }

    /// Makes the next request for the key wait until a running cleanup has sent one more release.
    /// Called when a request ends or restarts while its old token is already being cleaned up,
    /// because the request's last attempt may have just stored that token again.
    fn await_cleanup_again(&mut self, index: usize) {
        let token_state = Arc::clone(&self.claims[index].token_state);
        for entry in &mut self.claims {
            if entry.phase == Phase::Lingering && Arc::ptr_eq(&entry.token_state, &token_state) {
                entry.phase = Phase::Leaving;
            }
        }
    }
}

impl<H> ClaimState<H> {
    fn abandoned(&self, id: ClaimId) -> Abandoned {
        Abandoned { id, token_state: Arc::clone(&self.token_state), wants_any_place: self.wants.has_limit() }
    }

    /// Builds this claim's table id from the key originally requested. Not suitable once a
    /// semaphore permit has been granted, because the id must then contain that permit's key.
    fn id(&self, key: &TableKey) -> ClaimId {
        ClaimId { key: TableKey { hash: key.hash, key: self.wants.key(&key.key) }, number: self.number }
    }
}
