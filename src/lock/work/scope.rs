//! Tracks which locks the running code is under, in a task-local variable.

use std::future::ready;
use std::iter::successors;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::task;
use tracing::Span;

use super::hold::{Cause, Hold, LossSignal, Reference};
use super::rules::{Around, WorkKind};
use crate::error::LostReason;
use crate::lock::engine::LockContext;
use crate::lock::settings::LockSettings;
use crate::telemetry::LockMetrics;

tokio::task_local! {
    /// The scope of the work that this task is polling or dropping right now.
    static CURRENT: Arc<Scope>;
}

/// All locks that some work runs under: its own, and those of the work around it. A scope only
/// knows these locks. It has no counted reference, so it does not delay their release.
pub(crate) struct Scope {
    pub(super) context: Arc<LockContext>,
    pub(super) holds: SmallVec<Arc<Hold>, 1>,
    pub(super) kind: WorkKind,
    /// The scope of the work that has called this work.
    outer: Option<Arc<Self>>,
    /// Whether the work is a request's handler in a server's task, or was started by one. A server
    /// keeps polling its runtime, see `hold/idle_runtime.rs`.
    pub(super) is_in_server: bool,
    /// Whether the work counts as writing nothing, so that stopping it frees its locks. This can
    /// change: a request's response stream takes over the scope of its handler, and a `GET` stream
    /// is harmless although its handler was not.
    pub(super) is_harmless: AtomicBool,
    pub(super) is_detached: AtomicBool,
    /// See [`take_harmless_stream`](Self::take_harmless_stream).
    pub(super) has_polled_harmless_stream: AtomicBool,
    /// Whether this is the scope of a leader whose work has returned.
    has_term_ended: AtomicBool,
    /// The runtime and the span in which the work continues if it is detached. A destructor can run
    /// outside both, so they are noted when the work first waits.
    pub(super) origin: OnceLock<(Option<Handle>, Span)>,
    /// Why the work was cut, if it was. Detached work inside it reads this, and stops too.
    cut_by: OnceLock<Cause>,
}

impl Scope {
    /// Creates the scope of work that the running code starts under `holds`.
    pub(in crate::lock) fn new<'a>(
        context: &Arc<LockContext>,
        holds: impl IntoIterator<Item = &'a Arc<Hold>>,
        kind: WorkKind,
    ) -> Self {
        let mut own = SmallVec::new();
        // Pushing takes fewer CPU instructions than `collect` in the common case of a single lock.
        for hold in holds {
            own.push(Arc::clone(hold));
        }
        let outer = CURRENT.try_with(Arc::clone).ok();
        let is_served = kind.rules().is_served && task::try_id().is_some();
        Self {
            context: Arc::clone(context),
            holds: own,
            kind,
            is_in_server: is_served || outer.as_ref().is_some_and(|outer| outer.is_in_server),
            outer: outer.filter(|_| kind.rules().around != Around::Ignored),
            is_harmless: AtomicBool::new(false),
            is_detached: AtomicBool::new(false),
            has_polled_harmless_stream: AtomicBool::new(false),
            has_term_ended: AtomicBool::new(false),
            origin: OnceLock::new(),
            cut_by: OnceLock::new(),
        }
    }

    /// Adds `holds` to the locks around this work. An inner layer needs this if a task was spawned
    /// between two layers: the task-local scope is then missing, but the request's extensions still
    /// have the outer locks.
    pub(crate) fn inside<'a>(self, holds: impl Iterator<Item = &'a Arc<Hold>>) -> Self {
        let is_known = |hold: &Arc<Hold>| self.all_holds().any(|known| Arc::ptr_eq(known, hold));
        let outer = Self::new(&self.context, holds.filter(|hold| !is_known(hold)), self.kind);
        if outer.holds.is_empty() { self } else { Self { outer: Some(Arc::new(outer)), ..self } }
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

    pub(crate) fn metrics(&self) -> &LockMetrics {
        &self.context.metrics
    }

    pub(crate) fn settings(&self) -> &LockSettings {
        &self.context.settings
    }

    /// Returns a signal for the loss of the work's own locks, except those with `OnLost::Notify`.
    pub(crate) fn loss_signal(&self) -> LossSignal {
        LossSignal::of(self.holds.iter().filter(|hold| hold.stops_on_loss()))
    }

    /// The work's own locks.
    pub(crate) fn holds(&self) -> &[Arc<Hold>] {
        &self.holds
    }

    /// This scope, and then the enclosing ones from the inside out. The chain ends at work that is
    /// independent of its caller, such as a fill. The work keeps all locks of its chain, and is cut
    /// if any work of the chain is.
    fn chain(&self) -> impl Iterator<Item = &Self> {
        successors(Some(self), |scope| {
            scope.outer.as_deref().filter(|_| scope.kind.rules().around == Around::Kept)
        })
    }

    /// Like [`chain`](Self::chain), but continues past a fill to its caller, as long as that caller
    /// still awaits the fill.
    pub(super) fn with_callers(&self) -> impl Iterator<Item = &Self> {
        let is_linked = |scope: &Self| scope.kind.rules().around == Around::Kept || !scope.is_detached();
        successors(Some(self), move |scope| scope.outer.as_deref().filter(|_| is_linked(scope)))
    }

    /// The locks of the [`chain`](Self::chain).
    pub(super) fn all_holds(&self) -> impl Iterator<Item = &Arc<Hold>> {
        self.chain().flat_map(|scope| &scope.holds)
    }

    pub(super) fn locks_of_callers(&self) -> impl Iterator<Item = &Arc<Hold>> {
        self.with_callers().skip(1).flat_map(|scope| &scope.holds)
    }

    fn has(&self, hold: &Arc<Hold>) -> bool {
        self.holds.iter().any(|own| Arc::ptr_eq(own, hold))
    }

    /// Returns the first of the work's own locks that is lost, unless the work may continue without
    /// it.
    pub(super) fn own_loss(&self) -> Option<(&Hold, LostReason)> {
        let mut stopping =
            self.holds.iter().filter(|hold| self.kind.rules().ends_with_lock || hold.stops_on_loss());
        stopping.find_map(|hold| Some((&**hold, hold.lost_reason()?)))
    }

    /// Like [`own_loss`](Self::own_loss), for all locks of the [`chain`](Self::chain).
    pub(crate) fn lost_lock(&self) -> Option<&Hold> {
        self.chain().find_map(Self::own_loss).map(|(hold, _)| hold)
    }

    /// Why the work must not continue: a lock of its chain is lost, or the work around it was cut.
    pub(super) fn stopped_by(&self) -> Option<Cause> {
        let mut is_detached = false;
        for scope in self.chain() {
            // A response body shares the scope of its handler, so a dropped body marks that scope
            // as cut. Detached work that the handler has started, such as a call that it dropped,
            // is no part of the body. It ignores that cut, and runs to its end.
            let cut = scope.cut_by.get().filter(|cause| !(is_detached && cause.is_of_response()));
            if let Some(cause) = scope.own_loss().map(|(_, reason)| Cause::Lost(reason)).or(cut.copied()) {
                return Some(cause);
            }
            is_detached |= scope.is_detached();
        }
        None
    }

    /// Marks every lock that the work runs under as cut, see [`Hold::mark_cut`]. Also wakes the
    /// detached work inside it, which then finds `cut_by` and stops.
    pub(super) fn cut(&self, cause: Cause) {
        self.cut_by.get_or_init(|| cause);
        self.all_holds().for_each(|hold| hold.mark_cut(cause));
        self.holds.iter().for_each(|hold| hold.wake_work());
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.is_detached.load(Ordering::Relaxed)
    }

    /// Whether this work has polled a stream that only passes on the items of a task, since the last call.
    /// Only one task polls a scope's work at a time, so this needs no atomic swap.
    pub(crate) fn take_harmless_stream(&self) -> bool {
        let has_polled = self.has_polled_harmless_stream.load(Ordering::Relaxed);
        self.has_polled_harmless_stream.store(false, Ordering::Relaxed);
        has_polled
    }

    /// Whether the nearest enclosing work that has `hold` writes nothing.
    pub(super) fn is_in_harmless_work_of(&self, hold: &Arc<Hold>) -> bool {
        let work = self.chain().skip(1).find(|outer| outer.has(hold));
        work.is_some_and(|work| work.is_harmless.load(Ordering::Relaxed))
    }

    /// Notes that a leader's work has returned. Also wakes the calls that it has dropped and that
    /// still run, because their limit changes, see [`Work::poll_with`](super::Work::poll_with).
    pub(crate) fn end_term(&self) {
        self.has_term_ended.store(true, Ordering::Release);
        self.holds.iter().for_each(|hold| hold.wake_work());
    }

    /// Whether the work was started by a leader that has since returned.
    pub(super) fn outlasts_term(&self) -> bool {
        self.chain().any(|scope| scope.has_term_ended.load(Ordering::Acquire))
    }
}

pub(super) fn with_current<T: Default>(read: impl FnOnce(&Scope) -> T) -> T {
    CURRENT.try_with(|scope| read(scope)).unwrap_or_default()
}

/// Call this before the application's guard, or a handle that keeps its lock, drops its reference.
///
/// If work that was cut drops the guard, that work may have written under it, so the lock is left
/// to expire. The crate's own references skip this function: a lock that an unfinished acquisition
/// drops has protected no write, and is released.
pub(super) fn before_drop_of(lock: &mut Reference) {
    with_current(|scope| {
        if let Some(cause) = scope.cut_by.get() {
            lock.hold().mark_cut(*cause);
        }
        // Work such as `held.run(async { …; guard.release().await })` would otherwise be stopped, and
        // reported as failed, by its own release.
        if scope.with_callers().any(|scope| scope.kind.rules().ends_with_lock && scope.has(lock.hold())) {
            lock.leave_to_runs();
        }
    });
}
