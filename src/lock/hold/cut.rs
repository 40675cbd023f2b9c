//! **Work that is cut leaves its locks to expire,** as after a crash.
//!
//! Work is *cut* if its future is dropped while it waits. A database may still be executing what the
//! work has sent, such as a `COMMIT`, so the next holder could read stale data. The work's keys
//! therefore stay in the store until their TTL ends, without renewal.
//!
//! Whatever owns such work drops it inside [`cut`], which marks the locks. The mark takes effect when
//! a lock's last reference is dropped.

use std::cell::Cell;
use std::fmt;
use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use pin_project::{pin_project, pinned_drop};
use smallvec::SmallVec;
use tokio::runtime::Handle;

use super::work::for_each_current_lock;
use super::{Hold, end_after};
use crate::clock::{Moment, OptionalMoment};
use crate::error::LostReason;
use crate::lock::claim::End;
use crate::telemetry::{Details, Event, ReleaseOutcome};

/// Why work was cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// One of the work's locks was lost.
    Lost(LostReason),
    Dropped,
    RuntimeEnded,
    /// A response stream did not finish its step within one TTL after its client had left.
    SlowStep,
    /// The lock's guard was dropped while `HeldLock::run` was running work elsewhere.
    GuardDropped,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lost(LostReason::MaxHold) => "the work exceeded max_hold",
            Self::Lost(LostReason::Drained) => "the work outlasted the timeout of the drain",
            Self::Lost(reason) => return write!(f, "a lock of the work was lost: {reason}"),
            Self::Dropped => "its future was dropped, as by a timeout, an abort or the end of the runtime",
            Self::RuntimeEnded => "the runtime ended: shut down with Locker::serve_until or Locker::drain",
            Self::SlowStep => {
                "a response stream produced no frame within one TTL after its client had left: choose \
                 OnDisconnect::Stop for a stream that only waits"
            }
            Self::GuardDropped => "the lock's owner ended while HeldLock::run was still running work",
        })
    }
}

thread_local! {
    /// Set while this thread drops work that is cut. The work can own more locks, such as a guard or
    /// a nested call, and their destructors must learn of the cut.
    static CUTTING: Cell<Option<Cause>> = const { Cell::new(None) };
}

/// Whether the calling destructor belongs to work that is being cut.
pub(crate) fn is_being_cut() -> bool {
    CUTTING.get().is_some()
}

/// Calls `drop_work`, which drops work that is waiting under `holds`, and leaves the work's locks to
/// expire. `otherwise` is the cause unless a lock was lost, or the enclosing work is cut too.
#[cold]
pub(crate) fn cut<'a>(
    holds: impl Iterator<Item = &'a Arc<Hold>> + Clone,
    otherwise: Cause,
    drop_work: impl FnOnce(),
) {
    let loss = holds.clone().find_map(|hold| hold.lease.lost_reason()).map(Cause::Lost);
    let cause = loss.or(CUTTING.get()).unwrap_or(otherwise);
    holds.for_each(|hold| hold.mark_cut(cause));
    // The enclosing locks protect this work too, and their work continues without knowing that the
    // crate has stopped a part of it. If that work itself drops a part, the choice is its own.
    if loss.is_some() {
        for_each_current_lock(|hold| hold.mark_cut(cause));
    }
    let _restore = Restore(CUTTING.replace(Some(cause)));
    drop_work();
}

/// Calls `drop_work`, which drops work that counts as writing nothing. `holds` are then released, even
/// if the work was inside `HeldLock::run`.
#[cold]
pub(crate) fn drop_without_cut<'a>(holds: impl Iterator<Item = &'a Arc<Hold>>, drop_work: impl FnOnce()) {
    let unmarked: SmallVec<[_; 1]> = holds.filter(|hold| hold.state.lock().cut_by.is_none()).collect();
    drop_work();
    for hold in unmarked {
        hold.state.lock().cut_by.take_if(|cause| *cause == Cause::Dropped);
    }
}

/// Resets [`CUTTING`] even if a destructor of the work panics.
struct Restore(Option<Cause>);

impl Drop for Restore {
    fn drop(&mut self) {
        CUTTING.set(self.0);
    }
}

/// A future that is [`cut`] if it is dropped while it waits.
#[pin_project(PinnedDrop)]
pub(crate) struct Cuttable<F> {
    #[pin]
    work: Option<F>,
    holds: SmallVec<[Arc<Hold>; 1]>,
    cause: Cause,
    is_waiting: bool,
}

impl<F> Cuttable<F> {
    /// Wraps work that has not begun, and that its caller polls.
    pub(crate) fn new<'a>(holds: impl IntoIterator<Item = &'a Arc<Hold>>, work: F) -> Self {
        let holds = holds.into_iter().cloned().collect();
        Self { work: Some(work), holds, cause: Cause::Dropped, is_waiting: false }
    }

    /// Wraps work that may have begun, for a task of its own. Only the end of the runtime drops such
    /// a task, and can do so before the first poll.
    pub(crate) fn detached<'a>(holds: impl IntoIterator<Item = &'a Arc<Hold>>, work: F) -> Self {
        let mut this = Self::new(holds, work);
        (this.cause, this.is_waiting) = (Cause::RuntimeEnded, true);
        this
    }
}

impl<F: Future> Future for Cuttable<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        // Work that panics is not waiting, so this flag is cleared first.
        *this.is_waiting = false;
        let polled = this.work.as_pin_mut().map_or(Poll::Pending, |work| work.poll(cx));
        *this.is_waiting = polled.is_pending();
        polled
    }
}

#[pinned_drop]
impl<F> PinnedDrop for Cuttable<F> {
    fn drop(self: Pin<&mut Self>) {
        let mut this = self.project();
        if *this.is_waiting {
            cut(this.holds.iter(), *this.cause, || this.work.set(None));
        }
    }
}

impl Hold {
    pub(super) fn mark_cut(&self, cause: Cause) {
        let now = self.now();
        let mut state = self.state.lock();
        (state.cut_by, state.cut_at) = (Some(cause), OptionalMoment::of(now));
    }

    /// Called when a handler's handle is dropped. If cut work owned the handle, the lock expires.
    pub(super) fn mark_if_owner_is_cut(&self) {
        if let Some(cause) = CUTTING.get() {
            self.mark_cut(cause);
        }
    }

    /// The same for a guard or a `KeptLock`. The crate's own references, such as those of an
    /// unfinished acquisition, may have protected no work, and do not count.
    pub(super) fn mark_if_exposed_owner_is_cut(&self) {
        if is_being_cut() && self.state.lock().is_exposed {
            self.mark_if_owner_is_cut();
        }
    }

    /// Called when a moved handle was the last reference. A runtime that ends drops the handle's task
    /// wherever it waits. tokio shows that it is ending only by cancelling a new task immediately.
    pub(super) fn mark_if_runtime_is_ending(&self) -> bool {
        let Ok(probe) = Handle::try_current().map(|runtime| runtime.spawn(pending::<()>())) else {
            return false;
        };
        let is_ending = probe.is_finished();
        probe.abort();
        if is_ending {
            self.mark_cut(Cause::RuntimeEnded);
        }
        is_ending
    }

    /// Called for an explicit release of a guard. The application frees the lock even if it has
    /// dropped the lock's work. A loss still counts, because `run` and then `release` is the usual
    /// code for work that is not meant to be cut.
    pub(crate) fn forget_dropped_work(&self) {
        let mut state = self.state.lock();
        if state.is_exposed {
            state.runs.are_waived = true;
            state.cut_by.take_if(|cause| *cause == Cause::Dropped);
        }
    }

    /// Decides what becomes of a lock whose last reference was dropped after, or during, work that
    /// was cut. Returns `true` if the lock has ended in this process, and `false` if the caller has to
    /// release it.
    #[cold]
    pub(super) fn leave_to_expire(&self, now: Moment) -> bool {
        let Some(cause) = self.cause_of_expiry(now) else { return false };
        // A drain can get here for an idle stream, before that stream is dropped.
        let is_first = !std::mem::replace(&mut self.state.lock().is_left, true);
        if is_first {
            let details = Details { reason: Some(&cause), ..Details::of(self.key()) };
            self.context().metrics.log().write(Event::LeftToExpire, details);
        }
        // Only a release can store the period of `hold_at_least`. That release must not shorten the
        // key's life, so the period lasts at least until the expiry.
        if self.is_kept() {
            let expiry = self.lease.confirmed() + self.context().settings.ttl();
            self.hold_at_least(expiry.since(self.granted));
            return false;
        }
        self.lease.release();
        self.stop_renewing();
        self.count(ReleaseOutcome::Skipped, self.lease.lost_reason(), now, || None);
        self.claim.leave_to_expire(now);
        true
    }

    fn cause_of_expiry(&self, now: Moment) -> Option<Cause> {
        let is_stored = self.lease.lost_reason().is_none_or(|reason| end_after(reason) == End::MaybeStored);
        let state = self.state.lock();
        // A leader can hold its lock for days after a part of its work was cut. That part needs no
        // longer protection than it gets from a lock that expires.
        let is_recent = state.cut_at.get().is_some_and(|at| now < at + self.context().settings.ttl());
        let cuts_a_run = state.runs.count > 0 && !state.runs.are_waived;
        let cause = state.cut_by.filter(|_| is_recent).or(cuts_a_run.then_some(Cause::GuardDropped));
        cause.filter(|_| is_stored && !state.is_token_gone)
    }
}
