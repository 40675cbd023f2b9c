//! Decides whether a token needs a cleanup when its request ends, or when the request's future is
//! no longer polled.
//!
//! **If a request's future goes unpolled while its token may hold the lock, the token is *revoked*:
//! a cleanup removes it.** The request keeps its position among the waiters. If polling resumes,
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
use super::options::{AcquireOptions, POLL_TOLERANCE};
use super::state::{ClaimState, Phase};
use super::step::{Next, Step};
use super::token_state::{Disposal, TokenState};
use super::{ClaimId, State, Table, Update};
use crate::clock::{Moment, OptionalMoment};

/// The minimum interval between scans for requests that are no longer being polled. Each scan
/// visits every key in the table, so requests that go unpolled close together are handled in one scan.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

/// A token that is no longer in use but may still be in the store. The caller must start a cleanup
/// to remove it.
pub(crate) struct Leftover {
    /// Identifies the table entry that tracks the token until the cleanup ends.
    pub(crate) id: ClaimId,
    pub(crate) token_state: Arc<TokenState>,
    /// Whether the request would accept any free semaphore place, as opposed to one specific
    /// place.
    pub(crate) wants_any_place: bool,
}

/// Follow-up work for the caller to do outside the table's mutex after a request stops using its
/// token.
#[derive(Default)]
#[must_use]
pub(crate) struct FollowUp {
    pub(crate) leftover: Option<Leftover>,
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
    pub(crate) cooldown_end: Option<Moment>,
    /// The outcome of the initial release command, if one was sent.
    pub(crate) answer: Option<ReleaseAnswer>,
}

impl Table {
    /// Records that a request is done with its key. `hold` describes how the lock was released, and
    /// is `None` if the acquisition failed or was cancelled.
    pub(crate) fn end_claim(&self, id: &ClaimId, hold: Option<HoldEnd>, now: Moment) -> FollowUp {
        let end = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            if queue.claims[index].phase == Phase::Receiving {
                // The request was dropped while the lock was being handed over to it. Do not
                // release yet: the release could reach the store before the handover and do
                // nothing. `handed_over` starts the cleanup once the result is known.
                //
                // A graceful shutdown already waits for the previous holder. Take this request out
                // of the shutdown tracker, so that the same lock is not counted twice.
                queue.request_ended(index, update);
                return FollowUp { leftover: None, task: queue.claims[index].token_state.take_task() };
            }
            queue.end_claim(index, id, hold, update)
        };
        let follow_up = self.update(id, now, end);
        debug_assert!(follow_up.is_some(), "a claim stays in the table until it ends, and ends once");
        follow_up.unwrap_or_default()
    }

    /// Delivers the result of a handover command to the receiving request. If that request was
    /// cancelled in the meantime, ends its table entry and returns any token that needs a cleanup.
    pub(crate) fn handed_over(&self, receiver: &Recipient, result: Handover, now: Moment) -> FollowUp {
        let report = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            // Ignore a result that arrives too late: the receiver may have stopped waiting for it,
            // and may even have restarted with a new token.
            let claim = &queue.claims[index];
            if claim.phase == Phase::Receiving && claim.token_state.token == receiver.token {
                queue.receive(index, result, update);
                if queue.claims[index].ended_at.is_some() {
                    // The request has ended, so this may be the last reference to its token state,
                    // which must be dropped outside the mutex.
                    update.deferred().token_states.push(Arc::clone(&queue.claims[index].token_state));
                    return queue.end_claim(index, &receiver.id, None, update);
                }
            }
            FollowUp::default()
        };
        self.update(&receiver.id, now, report).unwrap_or_default()
    }

    /// Resumes an unpolled request whose token was revoked, using the new token in `token_state`. The
    /// request keeps its position among the waiters. Returns the request's next step, and the old
    /// token if the caller must start a cleanup for it.
    pub(crate) fn restart(
        &self,
        id: &ClaimId,
        token_state: Arc<TokenState>,
        options: &AcquireOptions,
    ) -> (Next, FollowUp) {
        let restart = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            let follow_up = queue.retire_token(index, &id.key, update);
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
            (queue.step(index, update), follow_up)
        };
        self.update(id, options.since, restart)
            .unwrap_or_else(|| (Next::of(Step::Revoked), FollowUp::default()))
    }

    /// Finds requests whose futures are no longer being polled, and wakes the waiters blocked
    /// behind them. If an unpolled request's token may hold a lock, the token is revoked and returned
    /// for the caller to clean up. Also returns the time of the next scan, or `None` if no
    /// acquisition is in progress.
    ///
    /// If `is_draining` is set, a graceful shutdown is in progress. Unpolled requests that certainly
    /// hold no lock are then deregistered, so that the shutdown does not wait for them.
    pub(crate) fn revoke(
        &self,
        now: Moment,
        is_draining: bool,
    ) -> (Vec<(Leftover, AcquireOptions)>, Option<Moment>) {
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
        // now can count as unpolled after `POLL_TOLERANCE` at the earliest, so scan again by then.
        let mut next = now + POLL_TOLERANCE;
        for (key, queue) in queues {
            // Iterate backwards, so that removing or appending an entry does not shift the indexes
            // still to be visited.
            for index in (0..queue.claims.len()).rev() {
                let claim = &queue.claims[index];
                let (Some(wait), Some(unpolled_from)) = (&claim.wait, claim.unpolled_from()) else {
                    continue;
                };
                let options = wait.options;
                if now < unpolled_from {
                    if claim.phase != Phase::Waiting {
                        next = next.min(unpolled_from);
                    }
                    continue;
                }
                let follow_up = queue.revoke(index, key, is_draining, &mut update);
                revoked.extend(follow_up.leftover.map(|leftover| (leftover, options)));
                update.deferred().tasks.extend(follow_up.task);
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
    ) -> FollowUp {
        let HoldEnd { cooldown_end, answer } = hold.unwrap_or(HoldEnd { cooldown_end: None, answer: None });
        let has_cooldown = cooldown_end.is_some();
        let claim = &mut self.claims[index];
        let (presence, follow_up) = match claim.token_state.end_use(has_cooldown) {
            Disposal::Nothing(task) => (Presence::Gone, FollowUp { leftover: None, task }),
            Disposal::StartCleanup => {
                claim.cooldown_end = cooldown_end.map_or(OptionalMoment::NONE, OptionalMoment::of);
                let leftover = claim.leftover(id.clone());
                let presence = if has_cooldown { Presence::AwaitingExpiry } else { Presence::CleaningUp };
                (presence, FollowUp { leftover: Some(leftover), task: None })
            }
            Disposal::CleanupRuns => {
                self.await_cleanup_again(index);
                (Presence::Gone, FollowUp::default())
            }
        };
        self.leave(index, presence, answer, update);
        follow_up
    }

    /// Handles the request at `index`, whose future was not polled in time. If the request's token
    /// may hold the lock, revokes the token and returns it for cleanup.
    fn revoke(
        &mut self,
        index: usize,
        key: &TableKey,
        is_draining: bool,
        update: &mut Update<'_>,
    ) -> FollowUp {
        let claim = &self.claims[index];
        let Some(wait) = claim.wait.as_ref().filter(|_| !claim.token_state.is_leftover()) else {
            return FollowUp::default();
        };
        if claim.phase == Phase::Receiving {
            // The handover to this request timed out because the previous holder's future is no
            // longer being polled. Treat the command as unanswered.
            let id = claim.id(key);
            self.receive(index, Handover::Unanswered, update);
            let request_was_dropped = self.claims[index].ended_at.is_some();
            return if request_was_dropped {
                self.end_claim(index, &id, None, update)
            } else {
                FollowUp::default()
            };
        }
        if !claim.token_state.traces().may_hold_lock() {
            return FollowUp {
                leftover: None,
                task: is_draining.then(|| claim.token_state.take_task()).flatten(),
            };
        }
        if update.now < wait.unpolled_from + wait.options.extra_tolerance {
            return FollowUp::default();
        }
        debug_assert_eq!(claim.phase, Phase::Attempting, "the store has no trace of a waiting claim");
        self.retire_token(index, key, update)
    }

    /// Revokes the token of the request at `index`, and returns the token for cleanup if it may be
    /// in the store. The request keeps its position in the queue.
    fn retire_token(&mut self, index: usize, key: &TableKey, update: &mut Update<'_>) -> FollowUp {
        match self.claims[index].token_state.end_use(false) {
            Disposal::Nothing(task) => FollowUp { leftover: None, task },
            Disposal::StartCleanup => {
                let entry = self.claims[index].cleanup_entry(update.counts.next_sequence());
                let leftover = entry.leftover(entry.id(key));
                self.claims.push(entry);
                FollowUp { leftover: Some(leftover), task: None }
            }
            Disposal::CleanupRuns => {
                self.await_cleanup_again(index);
                FollowUp::default()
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
    fn leftover(&self, id: ClaimId) -> Leftover {
        Leftover { id, token_state: Arc::clone(&self.token_state), wants_any_place: self.wants.has_limit() }
    }

    /// Builds the id of this table entry, using the key that the request asked for. Do not call
    /// this after a semaphore place has been granted: the id then needs the key of that place.
    fn id(&self, key: &TableKey) -> ClaimId {
        ClaimId { key: TableKey { hash: key.hash, key: self.wants.key(&key.key) }, number: self.number }
    }
}
