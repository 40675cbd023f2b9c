//! The single source of truth for whether a token may be in the store.
//!
//! The request, the table and the background cleanup share this state. The request records its
//! acquire attempts, and the table records handovers. The cleanup reads both to decide what to
//! remove from the store. Because the state is shared, a running cleanup also sees late replies.
//!
//! Lock order: the table's mutex first, then the token state's mutex. No other mutex is locked
//! while the latter is held.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::clock::{Moment, OptionalMoment};
use crate::store::{OwnerToken, Unanswered};

pub(crate) struct TokenState {
    pub(crate) token: OwnerToken,
    /// The connections on which an unanswered acquire command for this token may still reach the
    /// store.
    pub(crate) unanswered: Unanswered,
    state: Mutex<State>,
}

/// The mutex-protected part of `TokenState`. Keep it small, because every held lock has one.
struct State {
    traces: Traces,
    /// Keeps a graceful shutdown (drain) waiting. Cleared once the shutdown no longer needs to wait
    /// for this lock.
    task: Option<TaskTrackerToken>,
    /// Notified when the in-flight acquire attempt ends, to wake a cleanup that started during the
    /// attempt.
    attempt_ended: Option<Arc<Notify>>,
    /// Set while the key is only tried. Counts the key against the limit of tried keys, until the
    /// call keeps the key or the token's cleanup has ended.
    tried: Option<Arc<()>>,
}

/// Tracks every way in which a token may be in the store, or may still be written to it. A cleanup
/// must handle all of them.
#[derive(Clone, Default)]
pub(crate) struct Traces {
    /// An attempt is in progress: its future exists, and may send its command at any later poll.
    pub(crate) is_in_flight: bool,
    /// An acquire attempt got no reply. The store may have executed it, or may still do so.
    pub(crate) may_arrive: bool,
    /// The token may be in the store's wait queue, in which case a release could offer it the lock.
    pub(crate) is_queued: bool,
    /// An upper bound on when the token expires in the store, based on every command that stored or
    /// renewed it. Empty if the token was never stored or is known to be gone.
    pub(crate) stored_until: OptionalMoment,
    /// The previous holder, while its command to hand the lock over to us is unanswered. The
    /// command can still write our token for as long as the key contains the previous holder's
    /// token.
    pub(crate) giver: Option<Arc<TokenState>>,
    /// Whether the request or a background cleanup currently owns the token. The field belongs in
    /// [`State`], but would add eight bytes there. Here it fits into existing padding.
    user: User,
}

/// What is responsible for removing the token from the store: the request that made it, a
/// background cleanup, or neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum User {
    #[default]
    Request,
    Cleanup,
    /// The cleanup has ended. The request, if it still exists, must not use the token again.
    Nobody,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AttemptEnd {
    Granted {
        until: Moment,
    },
    Refused {
        is_queued: bool,
    },
    /// The attempt failed, and the store certainly did not execute it.
    NotExecuted,
    /// The attempt timed out, lost its connection, or was dropped.
    Unanswered,
}

/// Whether a cleanup has to remove a token from the store, after its request has stopped using it.
pub(super) enum Disposal {
    /// No cleanup is needed, because the token cannot be in the store. The caller must drop the
    /// enclosed `TaskTrackerToken` to let a graceful shutdown proceed.
    Nothing(Option<TaskTrackerToken>),
    StartCleanup,
    /// A cleanup for this token is already running, so no new one is needed.
    CleanupRuns,
}

impl Traces {
    /// Whether the token is assumed to be stored. True from a successful attempt or the start of a
    /// handover until the token is known to be gone.
    pub(crate) fn is_stored(&self) -> bool {
        self.stored_until.get().is_some()
    }

    /// Whether the token may hold the lock now, or may yet acquire it through a command that is
    /// already in progress.
    pub(crate) fn may_hold_lock(&self) -> bool {
        self.is_in_flight || self.may_arrive || self.is_stored()
    }

    /// Whether a command before the attempt in flight may have stored or queued the token.
    pub(crate) fn of_earlier_commands(&self) -> bool {
        self.may_arrive || self.is_stored() || self.is_queued
    }

    fn exist(&self) -> bool {
        self.may_hold_lock() || self.is_queued
    }
}

impl TokenState {
    pub(crate) fn new(token: OwnerToken, task: TaskTrackerToken) -> Arc<Self> {
        let state = State { traces: Traces::default(), task: Some(task), attempt_ended: None, tried: None };
        Arc::new(Self { token, unanswered: Unanswered::new(), state: Mutex::new(state) })
    }

    pub(crate) fn traces(&self) -> Traces {
        self.state.lock().traces.clone()
    }

    pub(crate) fn set_tried(&self, tried: Option<Arc<()>>) {
        self.state.lock().tried = tried;
    }

    pub(crate) fn is_only_tried(&self) -> bool {
        self.state.lock().tried.is_some()
    }

    /// Whether the token may hold the lock, or may have an entry in the store's queue.
    pub(super) fn has_traces(&self) -> bool {
        self.state.lock().traces.exist()
    }

    /// Whether the request no longer owns the token, because the request ended or its future was
    /// not polled in time.
    pub(super) fn is_leftover(&self) -> bool {
        self.state.lock().traces.user != User::Request
    }

    /// Records an acquire attempt before it is sent, and returns whether the token may already hold
    /// the lock. Returns `None` if the background task has revoked the token. The caller must then
    /// not send the attempt, because it could write the token after the cleanup has removed it.
    pub(crate) fn begin_attempt(&self) -> Option<bool> {
        let traces = &mut self.state.lock().traces;
        if traces.user != User::Request {
            return None;
        }
        debug_assert!(!traces.is_in_flight, "a token has one attempt at a time");
        let may_hold_lock = traces.may_hold_lock();
        traces.is_in_flight = true;
        Some(may_hold_lock)
    }

    /// Records the outcome of the in-flight acquire attempt. Does nothing if there is none.
    pub(crate) fn end_attempt(&self, end: AttemptEnd) {
        // The store client may have resent this attempt and received a reply only to the second
        // copy. In that case, the first copy can still reach the server and acquire the lock.
        let has_unanswered = !self.unanswered.is_empty();
        let mut state = self.state.lock();
        let traces = &mut state.traces;
        if !std::mem::take(&mut traces.is_in_flight) {
            return;
        }
        let mut giver = None;
        match end {
            AttemptEnd::Granted { until } => {
                traces.may_arrive |= has_unanswered;
                traces.is_queued = false;
                traces.stored_until = OptionalMoment::of(until);
                // We hold the lock now, so a delayed handover from the previous holder (`giver`)
                // can be forgotten. That command does nothing unless the key still contains the
                // giver's token.
                giver = traces.giver.take();
            }
            AttemptEnd::Refused { is_queued } => {
                traces.may_arrive |= has_unanswered;
                traces.is_queued = is_queued;
            }
            AttemptEnd::NotExecuted => traces.may_arrive |= has_unanswered,
            AttemptEnd::Unanswered => traces.may_arrive = true,
        }
        let clean_up = state.attempt_ended.take();
        drop(state);
        drop(giver);
        if let Some(clean_up) = clean_up {
            clean_up.notify_one();
        }
    }

    /// Records that the current holder (`giver`) is about to hand its lock over to this token.
    /// `until` is the latest time at which the new lock could expire. Call this before sending the
    /// command, so that the token is cleaned up even if no reply arrives.
    pub(super) fn begin_hand_over(&self, giver: Arc<Self>, until: Moment) {
        let traces = &mut self.state.lock().traces;
        debug_assert!(!traces.exist(), "only a claim that has sent nothing receives a lock");
        traces.stored_until = OptionalMoment::of(until);
        traces.giver = Some(giver);
    }

    /// Records that the store replied to the handover command, so the command is no longer in
    /// flight. Returns the previous holder's token state, which the caller must drop outside the
    /// table's mutex.
    pub(super) fn hand_over_answered(&self) -> Option<Arc<Self>> {
        self.state.lock().traces.giver.take()
    }

    /// Updates the token's latest possible expiry time after a renewal that succeeded or may still
    /// succeed.
    pub(crate) fn renewed(&self, until: Moment) {
        self.state.lock().traces.stored_until = OptionalMoment::of(until);
    }

    /// Records that the token is not in the store, because the lock expired, was removed, or could
    /// not be handed over.
    pub(crate) fn not_stored(&self) {
        self.state.lock().traces.stored_until = OptionalMoment::NONE;
    }

    /// Forgets unanswered attempts, which would make a cleanup remove the token. If one of them
    /// still arrives, its lock expires after the TTL.
    pub(crate) fn forget_attempts(&self) {
        self.state.lock().traces.may_arrive = false;
    }

    /// Records that the request is done with its token, and returns whether to start a background
    /// cleanup. A cleanup is needed if the token may be in the store or may still be written.
    ///
    /// Set `has_cooldown` if the lock must stay held after its work, for example to mark a job as
    /// finished. This always needs a cleanup, which extends the lock instead of releasing it.
    pub(super) fn end_use(&self, has_cooldown: bool) -> Disposal {
        let mut state = self.state.lock();
        if state.traces.user == User::Cleanup {
            Disposal::CleanupRuns
        } else if has_cooldown || state.traces.exist() {
            state.traces.user = User::Cleanup;
            Disposal::StartCleanup
        } else {
            state.traces.user = User::Nobody;
            Disposal::Nothing(state.task.take())
        }
    }

    /// Returns a snapshot of what the cleanup must remove: a held lock, a wait queue entry, or the
    /// effect of a delayed command. If an attempt is still in flight, also returns a `Notify` that
    /// fires when the attempt ends.
    pub(crate) fn traces_to_remove(&self) -> (Traces, Option<Arc<Notify>>) {
        let mut state = self.state.lock();
        let attempt_ended =
            state.traces.is_in_flight.then(|| Arc::clone(state.attempt_ended.insert(Arc::default())));
        (state.traces.clone(), attempt_ended)
    }

    /// Marks this token's cleanup as finished, or returns `false` if the cleanup must run again.
    /// `removed` is the snapshot that the cleanup got from `traces_to_remove`.
    ///
    /// The cleanup must run again if an acquire attempt ended after the snapshot was taken, because
    /// the attempt may have written the token after the release. An attempt that is still in flight
    /// does not keep this cleanup running: its request starts a new cleanup later if needed.
    pub(crate) fn end_cleanup(&self, removed: &Traces) -> bool {
        let mut state = self.state.lock();
        let is_in_flight = state.traces.is_in_flight;
        if removed.is_in_flight && !is_in_flight {
            return false;
        }
        state.traces = Traces { is_in_flight, user: User::Nobody, ..Traces::default() };
        true
    }

    /// Whether a graceful shutdown (drain) must wait for this token to be released.
    pub(crate) fn delays_drain(&self) -> bool {
        self.state.lock().task.is_some()
    }

    /// Registers this token with the shutdown tracker if necessary, so that a graceful shutdown
    /// waits for its release. The original registration may have been dropped when the lock was
    /// lost or the request's future went unpolled.
    pub(crate) fn ensure_task(&self, task: impl FnOnce() -> TaskTrackerToken) {
        self.state.lock().task.get_or_insert_with(task);
    }

    /// Removes and returns the registration that keeps a graceful shutdown waiting. Drop it outside
    /// the table's mutex, because dropping it can wake the shutdown task.
    pub(crate) fn take_task(&self) -> Option<TaskTrackerToken> {
        self.state.lock().task.take()
    }
}
