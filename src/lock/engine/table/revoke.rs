//! Decides whether a token needs a cleanup when its request ends, or when the request's future is
//! no longer polled.
//!
//! **If a request's future stalls while its token may hold the lock, the token is revoked
//! (revoked and released).** The request keeps its position among the waiters. If polling resumes,
//! the request gets [`Step::Revoked`](super::Step::Revoked) and continues with a new token.
//! Reusing the old token would be unsafe, because the cleanup could delete it while the work runs.
//!
//! `claim/revoke.rs` decides when to call this module, and documents the timing.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::task::task_tracker::TaskTrackerToken;

use super::fairness::ReleaseAnswer;
use super::handover::{Handover, Recipient};
use super::key::TableKey;
use super::key_queue::{KeyQueue, Presence};
use super::options::{AcquireOptions, POLL_GRACE};
use super::state::{ClaimState, Phase};
use super::step::{Next, Step};
use super::token_state::{Disposal, TokenState};
use super::{ClaimId, State, Table, Update};
use crate::clock::{Moment, OptionalMoment};

/// The minimum interval between scans for requests that are no longer being polled. Each scan
/// visits every key in the table, so requests that stall close together are handled in one scan.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// A token that is no longer in use but may still be in the store. The caller must start a cleanup
/// to remove it.
pub(crate) struct Abandoned {
    /// Identifies the table entry that tracks the token until the cleanup ends.
    pub(crate) id: ClaimId,
    pub(crate) token_state: Arc<TokenState>,
    /// Whether the request would accept any free semaphore place, as opposed to one specific
    /// place.
    pub(crate) wants_any_place: bool,
}

/// Follow-up work for the caller to do outside the table's mutex after a request abandons its
/// token.
#[derive(Default)]
#[must_use]
pub(crate) struct Left {
    pub(crate) abandoned: Option<Abandoned>,
    /// Keeps a graceful shutdown waiting for the request until dropped. Set when that wait is no
    /// longer needed, usually because there is nothing to clean up. Drop it outside the table's
    /// mutex, because dropping it can wake the shutdown task.
    task: Option<TaskTrackerToken>,
}

/// How a held lock ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldEnd {
    /// Until when the lock must outlive its work, for example to mark a job as finished. If set,
    /// the background cleanup extends the lock instead of releasing it.
    pub(crate) kept_until: Option<Moment>,
    /// The outcome of the initial release command, if one was sent.
    pub(crate) answer: Option<ReleaseAnswer>,
}

impl Table {
    /// Records that a request is done with its key. `hold` describes how the lock was released, and
    /// is `None` if the acquisition failed or was cancelled.
    pub(crate) fn end_claim(&self, id: &ClaimId, hold: Option<HoldEnd>, now: Moment) -> Left {
        let end = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            if queue.claims[index].phase == Phase::Receiving {
                // The request was dropped while the lock was being handed over to it. Do not
                // release yet: the release could reach the store before the handover and do
                // nothing. `handed_over` starts the cleanup once the result is known.
                //
                // A graceful shutdown already waits for the previous holder. Take this request out
                // of the shutdown tracker, so that the same lock is not counted twice.
                queue.orphan(index, update);
                return Left { abandoned: None, task: queue.claims[index].token_state.take_task() };
            }
            queue.end_claim(index, id, hold, update)
        };
        let left = self.update(id, now, end);
        debug_assert!(left.is_some(), "a claim stays in the table until it ends, and ends once");
        left.unwrap_or_default()
    }

    /// Delivers the result of a handover command to the receiving request. If that request was
    /// cancelled in the meantime, ends its table entry and returns any token that needs a cleanup.
    pub(crate) fn handed_over(&self, receiver: &Recipient, result: Handover, now: Moment) -> Left {
        let report = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            // Ignore a result that arrives too late: the receiver may have stopped waiting for it,
            // and may even have restarted with a new token.
            let claim = &queue.claims[index];
            if claim.phase == Phase::Receiving && claim.token_state.token == receiver.token {
                queue.receive(index, result, update);
                if queue.claims[index].orphaned_at.is_some() {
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

    /// Resumes a stalled request whose token was revoked, using the new token in `token_state`. The
    /// request keeps its position among the waiters. Returns the request's next step, and the old
    /// token if the caller must start a cleanup for it.
    pub(crate) fn restart(
        &self,
        id: &ClaimId,
        token_state: Arc<TokenState>,
        options: &AcquireOptions,
    ) -> (Next, Left) {
        let restart = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            let left = queue.retire_token(index, &id.key, update);
            let claim = &mut queue.claims[index];
            claim.token_state = token_state;
            if let Some(wait) = &mut claim.wait {
                debug_assert_eq!(wait.options.arrived, options.arrived, "a request keeps its rank");
                wait.options = *options;
                // Make the request wait until its old token has been removed, or it could find the
                // lock held by its own old token.
                wait.token_since = update.counts.next_sequence();
                wait.awaits_removals_from = options.since;
                wait.sent_at = OptionalMoment::NONE;
                wait.handed_over_at = None;
                wait.set_refusal(None, update);
            }
            (queue.step(index, update), left)
        };
        self.update(id, options.since, restart).unwrap_or_else(|| (Next::of(Step::Revoked), Left::default()))
    }

    /// Finds requests whose futures are no longer being polled, and wakes the waiters blocked
    /// behind them. If a stalled request's token may hold a lock, the token is revoked and returned
    /// for the caller to clean up. Also returns the time of the next scan, or `None` if no
    /// acquisition is in progress.
    ///
    /// If `is_draining` is set, a graceful shutdown is in progress. Stalled requests that certainly
    /// hold no lock are then deregistered, so that the shutdown does not wait for them.
    pub(crate) fn revoke(
        &self,
        now: Moment,
        is_draining: bool,
    ) -> (Vec<(Abandoned, AcquireOptions)>, Option<Moment>) {
        // Declare `deferred` before the mutex guard, so that its destructor runs after unlocking.
        let mut deferred = None;
        let State { queues, counts, is_scan_scheduled, .. } = &mut *self.state.lock();
        if counts.acquiring == 0 {
            *is_scan_scheduled = false;
            return (Vec::new(), None);
        }
        let mut update = Update { now, counts, deferred: &mut deferred };
        let mut revoked = Vec::new();
        // New requests schedule no scan of their own while one is pending. A request that arrives
        // now can count as stalled after `POLL_GRACE` at the earliest, so scan again by then.
        let mut next = now + POLL_GRACE;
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
                let left = queue.revoke(index, key, is_draining, &mut update);
                revoked.extend(left.abandoned.map(|abandoned| (abandoned, options)));
                update.deferred().tasks.extend(left.task);
            }
            queue.advance(&mut update);
        }
        (revoked, Some(next.max(now + SEARCH_PAUSE)))
    }
}

impl KeyQueue {
    pub(super) fn end_claim(
        &mut self,
        index: usize,
        id: &ClaimId,
        hold: Option<HoldEnd>,
        update: &mut Update<'_>,
    ) -> Left {
        let HoldEnd { kept_until, answer } = hold.unwrap_or(HoldEnd { kept_until: None, answer: None });
        let is_kept = kept_until.is_some();
        let claim = &mut self.claims[index];
        let (presence, left) = match claim.token_state.abandon(is_kept) {
            Disposal::Nothing(task) => (Presence::Gone, Left { abandoned: None, task }),
            Disposal::StartCleanup => {
                claim.kept_until = kept_until.map_or(OptionalMoment::NONE, OptionalMoment::of);
                let abandoned = claim.abandoned(id.clone());
                let presence = if is_kept { Presence::AwaitingExpiry } else { Presence::CleaningUp };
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

    /// Handles the request at `index`, whose future was not polled in time. If the request's token
    /// may hold the lock, revokes the token and returns it for cleanup.
    fn revoke(&mut self, index: usize, key: &TableKey, is_draining: bool, update: &mut Update<'_>) -> Left {
        let claim = &self.claims[index];
        let Some(wait) = claim.wait.as_ref().filter(|_| !claim.token_state.is_abandoned()) else {
            return Left::default();
        };
        if claim.phase == Phase::Receiving {
            // The handover to this request timed out because the previous holder's future is no
            // longer being polled. Treat the command as unanswered.
            let id = claim.id(key);
            self.receive(index, Handover::Unanswered, update);
            let request_was_dropped = self.claims[index].orphaned_at.is_some();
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
        debug_assert_eq!(claim.phase, Phase::Attempting, "the store has no trace of a waiting claim");
        self.retire_token(index, key, update)
    }

    /// Revokes the token of the request at `index`, and returns the token for cleanup if it may be
    /// in the store. The request keeps its position in the queue.
    fn retire_token(&mut self, index: usize, key: &TableKey, update: &mut Update<'_>) -> Left {
        match self.claims[index].token_state.abandon(false) {
            Disposal::Nothing(task) => Left { abandoned: None, task },
            Disposal::StartCleanup => {
                let entry = self.claims[index].cleanup_entry(update.counts.next_sequence());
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

    /// Makes other requests for the key wait again for the cleanup of this request's revoked token.
    /// The cleanup may have removed the token once and let them proceed. However, the request's
    /// last acquire attempt may have written the token again since, so one more release is needed.
    fn await_cleanup_again(&mut self, index: usize) {
        let token_state = Arc::clone(&self.claims[index].token_state);
        for entry in &mut self.claims {
            if entry.phase == Phase::AwaitingExpiry && Arc::ptr_eq(&entry.token_state, &token_state) {
                entry.phase = Phase::CleaningUp;
            }
        }
    }
}

impl ClaimState {
    fn abandoned(&self, id: ClaimId) -> Abandoned {
        Abandoned { id, token_state: Arc::clone(&self.token_state), wants_any_place: self.wants.has_limit() }
    }

    /// Builds the id of this table entry, using the key that the request asked for. Do not call
    /// this after a semaphore place has been granted: the id then needs the key of that place.
    fn id(&self, key: &TableKey) -> ClaimId {
        ClaimId { key: TableKey { hash: key.hash, key: self.wants.key(&key.key) }, number: self.number }
    }
}
