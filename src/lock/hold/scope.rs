//! Tracks which locks the running code is under, in a task-local variable.

use std::future::ready;
use std::iter::successors;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::task;
use tracing::Span;

use super::Hold;
use super::cause::Cause;
use super::lease::LeaseState;
use super::task_guards::Caller;
use crate::error::LostReason;
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::store::OwnerToken;

tokio::task_local! {
    /// The scope of the work that this task is polling or dropping right now.
    static CURRENT: Arc<Scope>;
}

/// All locks that some work runs under: its own, those of the work around it, and the guards of its
/// caller's task. A scope keeps none of them.
pub(crate) struct Scope {
    pub(super) context: Arc<LockContext>,
    pub(super) holds: SmallVec<Arc<Hold>, 1>,
    pub(super) outer: Option<Arc<Self>>,
    caller: Caller,
    /// Whether a loss stops the work even with `OnLost::Notify`.
    always_stops: bool,
    is_request: bool,
    /// Whether the work counts as writing nothing, so that stopping it frees its locks.
    is_harmless: AtomicBool,
    /// Where the work runs on. A destructor can lack both, so they are noted when the work first waits.
    pub(super) origin: OnceLock<(Option<Handle>, Span)>,
    /// The caller's guards. Set when the work is detached, because the caller then drops them.
    pub(super) kept_guards: OnceLock<Vec<Arc<Hold>>>,
    pub(super) cut_by: OnceLock<Cause>,
}

impl Scope {
    /// Creates the scope of work that the running code starts under `holds`.
    pub(crate) fn new<'a>(
        context: &Arc<LockContext>,
        holds: impl IntoIterator<Item = &'a Arc<Hold>>,
        caller: Caller,
    ) -> Self {
        let mut own = SmallVec::new();
        // Pushing takes fewer CPU instructions than `collect` in the common case of a single lock.
        for hold in holds {
            own.push(Arc::clone(hold));
        }
        Self {
            context: Arc::clone(context),
            holds: own,
            outer: Self::current(),
            caller,
            always_stops: false,
            is_request: false,
            is_harmless: AtomicBool::new(false),
            origin: OnceLock::new(),
            kept_guards: OnceLock::new(),
            cut_by: OnceLock::new(),
        }
    }

    pub(super) fn always_stopping(self) -> Self {
        Self { always_stops: true, ..self }
    }

    pub(crate) fn of_request(self) -> Self {
        Self { is_request: true, ..self }
    }

    /// Whether the work is part of a request that a server's task runs.
    pub(super) fn is_in_server(&self) -> bool {
        self.chain().any(|scope| scope.is_request && scope.caller.task().is_some())
    }

    /// Adds `holds` to the enclosing locks. A request carries the locks of outer layers even into a
    /// spawned task, which has no scope.
    pub(crate) fn inside<'a>(self, holds: impl Iterator<Item = &'a Arc<Hold>>) -> Self {
        let is_known = |hold: &Arc<Hold>| self.all_holds().any(|known| Arc::ptr_eq(known, hold));
        let outer = Self::new(&self.context, holds.filter(|hold| !is_known(hold)), self.caller);
        if outer.holds.is_empty() { self } else { Self { outer: Some(Arc::new(outer)), ..self } }
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Calls `work` with this scope as the current one.
    pub(super) fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Arc::clone(self), work)
    }

    /// Drops `work` with this scope as the current one. Unlike [`enter`](Self::enter), this does not panic
    /// while the thread ends, as when a runtime in a thread-local variable drops its tasks.
    pub(super) fn drop_inside<T>(self: &Arc<Self>, work: T) {
        drop(CURRENT.scope(Arc::clone(self), ready(work)));
    }

    pub(crate) fn context(&self) -> &LockContext {
        &self.context
    }

    /// The work's own locks.
    pub(crate) fn holds(&self) -> &[Arc<Hold>] {
        &self.holds
    }

    /// This scope, and then those around it.
    pub(super) fn chain(&self) -> impl Iterator<Item = &Self> {
        successors(Some(self), |scope| scope.outer.as_deref())
    }

    /// The locks of this work and of the work around it.
    pub(super) fn all_holds(&self) -> impl Iterator<Item = &Arc<Hold>> {
        self.chain().flat_map(|scope| &scope.holds)
    }

    /// The guards that the callers of this work, and of the work around it, held and still hold.
    pub(super) fn guards(&self) -> Vec<Arc<Hold>> {
        let of = |scope: &Self| scope.kept_guards.get().cloned().unwrap_or_else(|| scope.caller.guards());
        self.chain().flat_map(of).collect()
    }

    /// The first own lock whose loss stops the work.
    pub(super) fn own_loss(&self) -> Option<(&Hold, LostReason)> {
        let mut stopping = self.holds.iter().filter(|hold| self.always_stops || hold.stops_on_loss());
        stopping.find_map(|hold| match hold.check_state() {
            LeaseState::Lost(reason) => Some((&**hold, reason)),
            _ => None,
        })
    }

    /// The first own or enclosing lock whose loss stops the work.
    pub(crate) fn lost_lock(&self) -> Option<&Hold> {
        self.chain().find_map(Self::own_loss).map(|(hold, _)| hold)
    }

    /// Why the work must not continue: a lock of its chain is lost, or the work around it was cut.
    pub(super) fn stopped_by(&self) -> Option<Cause> {
        self.chain().find_map(|scope| {
            scope.own_loss().map(|(_, reason)| Cause::Lost(reason)).or(scope.cut_by.get().copied())
        })
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.kept_guards.get().is_some()
    }

    pub(super) fn is_harmless(&self) -> bool {
        self.is_harmless.load(Ordering::Relaxed)
    }

    /// A request's handler and its response stream share a scope, and can differ in this.
    pub(super) fn set_harmless(&self, is_harmless: bool) {
        self.is_harmless.store(is_harmless, Ordering::Relaxed);
    }
}

fn with_current<T: Default>(read: impl FnOnce(&Scope) -> T) -> T {
    CURRENT.try_with(|scope| read(scope)).unwrap_or_default()
}

impl Caller {
    /// The caller of a call that begins now.
    pub(crate) fn current() -> Self {
        Self::of(current_task())
    }

    /// Whether the caller's task has acquired a guard for `key`. That guard may belong to another future
    /// of the task, or may have moved to another task.
    pub(crate) fn may_have_guard(self, key: &LockKey) -> bool {
        self.guards().iter().any(|hold| hold.is_held_for(key))
    }
}

impl Hold {
    pub(crate) fn is_held_for(&self, key: &LockKey) -> bool {
        self.key().whole() == key && !self.is_released()
    }
}

/// The task that the running code belongs to. Detached work still belongs to the task of its caller,
/// so that it finds the guards that it acquired before it was detached.
pub(super) fn current_task() -> Option<task::Id> {
    with_current(|scope| scope.caller.task()).or_else(task::try_id)
}

/// Whether the calling code runs under a lock for which `is_it` returns true.
pub(crate) fn runs_under(is_it: impl Fn(&Hold) -> bool) -> bool {
    with_current(|scope| scope.all_holds().any(|hold| is_it(hold)))
}

/// Whether the caller runs under the lock with this token.
pub(crate) fn is_of_current_work(token: &OwnerToken) -> bool {
    runs_under(|hold| hold.token() == token)
}

/// Whether the calling code is running under a lost lock, and will be cancelled the next time it
/// yields.
pub(crate) fn is_being_stopped() -> bool {
    with_current(|scope| scope.lost_lock().is_some())
}

/// Whether the calling code is part of work whose caller has left.
pub(super) fn is_in_detached_work() -> bool {
    with_current(|scope| scope.chain().any(Scope::is_detached))
}

/// Why the work to which the calling destructor belongs is being cut, if it is.
pub(super) fn cause_of_current_cut() -> Option<Cause> {
    with_current(|scope| scope.cut_by.get().copied())
}
