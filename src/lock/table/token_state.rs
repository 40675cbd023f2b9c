//! The single source of truth for whether a token may be in the store.
//!
//! The claim notes its attempts here, the table notes handovers, and the cleanup reads what it has
//! to remove. All three share this state, so a reply that a request receives after its token was
//! taken back still reaches the cleanup.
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
    /// The connections that may still deliver an attempt with this token.
    pub(crate) unanswered: Unanswered,
    state: Mutex<State>,
}

/// The part of the token state that its mutex protects. Each held lock has one, so keep it small.
struct State {
    traces: Traces,
    /// A drain (the shutdown of the locker) waits as long as this value exists. It is taken out and
    /// dropped when the drain no longer has to wait for this lock token.
    task: Option<TaskTrackerToken>,
    /// Wakes a cleanup that started while the request still had an attempt in flight.
    attempt_ended: Option<Arc<Notify>>,
}

/// Tracks every way in which a token may be in the store, or may still be written to it. A cleanup
/// must handle all of them.
#[derive(Clone, Default)]
pub(crate) struct Traces {
    /// An attempt is in progress: its future exists, and may send its command at any later poll.
    pub(crate) is_asking: bool,
    /// An attempt ended without an answer. The store may have executed it, or may do so later.
    pub(crate) may_arrive: bool,
    /// The token may have an entry in the store's queue of waiters, so a release may pass the lock
    /// on to it.
    pub(crate) is_queued: bool,
    /// An upper bound on when the token expires in the store, based on every command that stored or
    /// renewed it. Empty if the token was never stored or is known to be gone.
    pub(crate) stored_until: OptionalMoment,
    /// The previous holder, if its command to hand the lock over to this token has no reply yet.
    /// That command can still succeed as long as the key contains the previous holder's token.
    pub(crate) giver: Option<Arc<TokenState>>,
    /// Whether the request or a cleanup is responsible for the token now. The field is here and not
    /// in [`State`], where alignment would make it cost eight bytes.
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
    /// No cleanup is needed, because the store cannot have the token. A drain waits for the token
    /// until the caller drops the `TaskTrackerToken` in this variant.
    Nothing(Option<TaskTrackerToken>),
    StartCleanup,
    /// No new cleanup is needed, because one that removes this token from the store is running
    /// already.
    CleanupRuns,
}

impl Traces {
    /// Whether the token is assumed to be stored. True from a successful attempt or the start of a
    /// handover until the token is known to be gone.
    pub(crate) fn is_stored(&self) -> bool {
        self.stored_until.get().is_some()
    }

    /// Whether the token may hold the lock now, or may still get it without another attempt.
    pub(crate) fn may_hold_lock(&self) -> bool {
        self.is_asking || self.may_arrive || self.is_stored()
    }

    fn exist(&self) -> bool {
        self.may_hold_lock() || self.is_queued
    }
}

impl TokenState {
    pub(crate) fn new(token: OwnerToken, task: TaskTrackerToken) -> Arc<Self> {
        let state = State { traces: Traces::default(), task: Some(task), attempt_ended: None };
        Arc::new(Self { token, unanswered: Unanswered::new(), state: Mutex::new(state) })
    }

    pub(crate) fn traces(&self) -> Traces {
        self.state.lock().traces.clone()
    }

    /// Whether the token may hold the lock, or may have an entry in the store's queue.
    pub(super) fn has_traces(&self) -> bool {
        self.state.lock().traces.exist()
    }

    /// Whether the request no longer owns the token, because the request ended or its future was
    /// not polled in time.
    pub(super) fn is_abandoned(&self) -> bool {
        self.state.lock().traces.user != User::Request
    }

    /// Records an attempt before it is sent, and returns whether the token may already hold the
    /// lock. Returns `None` if the token was taken back. The attempt must then not be sent, because
    /// the token's cleanup would miss it.
    pub(crate) fn begin_attempt(&self) -> Option<bool> {
        let traces = &mut self.state.lock().traces;
        if traces.user != User::Request {
            return None;
        }
        debug_assert!(!traces.is_asking, "a token has one attempt at a time");
        let may_hold_lock = traces.may_hold_lock();
        traces.is_asking = true;
        Some(may_hold_lock)
    }

    /// Notes the end of the attempt that is in flight. Does nothing if there is none.
    pub(crate) fn end_attempt(&self, end: AttemptEnd) {
        // The store's client may have sent this attempt twice, and got an answer only to the second
        // copy. The first copy can then still reach the server and acquire the lock.
        let has_unanswered = !self.unanswered.is_empty();
        let mut state = self.state.lock();
        let traces = &mut state.traces;
        if !std::mem::take(&mut traces.is_asking) {
            return;
        }
        let mut giver = None;
        match end {
            AttemptEnd::Granted { until } => {
                traces.may_arrive |= has_unanswered;
                traces.is_queued = false;
                traces.stored_until = OptionalMoment::of(until);
                // An unanswered handover to this token works only while the key contains the
                // previous holder's token. The key now contains this token instead, so a cleanup no
                // longer has to remove the previous holder's token first.
                giver = traces.giver.take();
            }
            AttemptEnd::Refused { is_queued } => {
                traces.may_arrive |= has_unanswered;
                traces.is_queued = is_queued;
            }
            AttemptEnd::NotExecuted => {}
            AttemptEnd::Unanswered => traces.may_arrive = true,
        }
        let clean_up = state.attempt_ended.take();
        drop(state);
        drop(giver);
        if let Some(clean_up) = clean_up {
            clean_up.notify_one();
        }
    }

    /// Notes that `giver` is about to hand its lock over to this token, which may then be stored
    /// until `until`. This is called before the command is sent, so that a cleanup knows of the
    /// handover even if no answer comes.
    pub(super) fn begin_hand_over(&self, giver: Arc<Self>, until: Moment) {
        let traces = &mut self.state.lock().traces;
        debug_assert!(!traces.exist(), "only a claim that has sent nothing receives a lock");
        traces.stored_until = OptionalMoment::of(until);
        traces.giver = Some(giver);
    }

    /// Notes that the handover to this token was answered, and so cannot be executed later. Returns
    /// the previous holder's token state, which the caller has to drop after it has unlocked the
    /// table's mutex.
    pub(super) fn hand_over_answered(&self) -> Option<Arc<Self>> {
        self.state.lock().traces.giver.take()
    }

    /// Notes that the token may now stay in the store until `until`, because a renewal of its lock
    /// was executed, or may be.
    pub(crate) fn renewed(&self, until: Moment) {
        self.state.lock().traces.stored_until = OptionalMoment::of(until);
    }

    /// Notes that the token is not stored: its lock expired or was removed, or the handover to it
    /// was refused.
    pub(crate) fn not_stored(&self) {
        self.state.lock().traces.stored_until = OptionalMoment::NONE;
    }

    /// Notes that the request no longer uses its token, and returns whether a cleanup has to start.
    /// A cleanup is needed if the store may have the token or may still get it. It is also needed
    /// if the lock `is_kept`, that is, has to stay held after its work, as for a finished job: the
    /// cleanup then extends the lock.
    pub(super) fn abandon(&self, is_kept: bool) -> Disposal {
        let mut state = self.state.lock();
        if state.traces.user == User::Cleanup {
            Disposal::CleanupRuns
        } else if is_kept || state.traces.exist() {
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
            state.traces.is_asking.then(|| Arc::clone(state.attempt_ended.insert(Arc::default())));
        (state.traces.clone(), attempt_ended)
    }

    /// Marks the cleanup of this token as finished. `removed` is what was known about the token
    /// when the cleanup began its last pass.
    ///
    /// Returns `false` if an acquire attempt was in flight at the start of that pass and has since
    /// ended. The cleanup must then run again, because the attempt may have stored the token after
    /// the release. If the attempt is still in flight, the request starts a new cleanup later if
    /// needed.
    pub(crate) fn end_cleanup(&self, removed: &Traces) -> bool {
        let mut state = self.state.lock();
        let is_asking = state.traces.is_asking;
        if removed.is_asking && !is_asking {
            return false;
        }
        state.traces = Traces { is_asking, user: User::Nobody, ..Traces::default() };
        true
    }

    /// Whether a drain waits for this token.
    pub(crate) fn delays_drain(&self) -> bool {
        self.state.lock().task.is_some()
    }

    /// Ensures that a drain waits for this token. The token may have been deregistered when the
    /// lock was lost, or while the request's future was not being polled.
    pub(crate) fn ensure_task(&self, task: impl FnOnce() -> TaskTrackerToken) {
        self.state.lock().task.get_or_insert_with(task);
    }

    /// Takes the tracker token that keeps a drain waiting. Dropping the returned value can wake the
    /// drain, so drop it outside the table's mutex.
    pub(crate) fn take_task(&self) -> Option<TaskTrackerToken> {
        self.state.lock().task.take()
    }
}
