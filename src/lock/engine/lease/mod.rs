//! The state of one held lock, shared by the guard, the protected work and the background task.
//!
//! The [`Lease`] says whether the work may run. A reference count says whether the work is still
//! running, which is possible even after the lease has ended. The lock's owner, such as a guard, has
//! one reference. So do detached work, and each clone of the `HeldLock` that work is given. The [`Claim`] is responsible for removing the
//! owner token from the store. When the last reference is dropped:
//!
//! - **If the lease is still valid,** one release command is sent. See [`release`].
//! - **If the lock was lost,** [`Hold::lose`] has already reported the loss. A background cleanup
//!   removes the token if it may still be stored.
//! - **If the work was cut,** the token is left to expire. See [`expiry`].
//!
//! This module does not know which work runs under a lock. `lock/work` decides how that work ends.

#[path = "../../work/hold/cause.rs"]
mod cause;
#[path = "../../work/hold/expiry.rs"]
mod expiry;
mod fencing;
#[path = "../../work/hold/idle_runtime.rs"]
mod idle_runtime;
mod period;
#[path = "../../work/hold/countdown.rs"]
mod limit;
#[path = "../../work/hold/loss.rs"]
mod loss;
#[path = "../../work/hold/parked.rs"]
mod parked;
#[path = "../../work/hold/reference.rs"]
mod reference;
mod release;
mod renewal;
mod snapshot;
mod validity;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::Notify;

pub(crate) use self::cause::Cause;
pub(crate) use self::idle_runtime::OneThread;
use self::limit::Limit;
pub(crate) use self::loss::LossSignal;
pub(crate) use self::parked::Parked;
use self::period::{Lease, LeaseState};
use self::reference::Runs;
pub(crate) use self::reference::{Locks, Reference, release_all};
use self::release::Releasing;
use self::renewal::Renewing;
pub(crate) use self::snapshot::HeldSnapshot;
use crate::clock::{Moment, OptionalMoment};
use crate::error::LostReason;
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::lock::engine::background::{Background, TimerSlot, Wakeups};
use crate::lock::engine::claim::{Claim, End};
use crate::lock::engine::table::Grant;
use crate::store::{OwnerToken, Unanswered};
use crate::sync::Mutex;
use crate::telemetry::{Event, HoldMetrics, LogLine, ReleaseOutcome};

/// The maximum duration for [`HeldLock::hold_at_least`](crate::HeldLock::hold_at_least), long
/// enough for a yearly job.
const MAX_KEPT: Duration = Duration::from_hours(400 * 24);

pub(crate) struct Hold {
    claim: Claim,
    /// When the work under this lock may start: the time of the grant, plus any delay after a
    /// restart or failover of Redis.
    granted: Moment,
    /// The [`Moment`] at which `max_hold` ends. [`Moment::NEVER`] if there is no limit, or while the
    /// call is still waiting for other keys.
    max_hold_ends: AtomicU64,
    /// Stored outside the `state` mutex, because the lease is read every time the work is polled.
    lease: Lease,
    /// Wakes all futures that wait for the loss of this lock.
    loss: Notify,
    /// The fencing token, fetched from the store on first use.
    fencing_token: OnceLock<u64>,
    slot: TimerSlot,
    /// While this mutex is held, do not call application code or use the timer queue: both can lock
    /// this mutex again, which would deadlock.
    state: Mutex<State>,
    /// The metrics to record when the lock is lost or released. The first of those events takes the
    /// value out of the `Option`, so only one is recorded.
    metrics: Mutex<Option<HoldMetrics>>,
}

/// The mutable state of a held lock. Keep it small, because a process can hold many thousands of
/// locks.
#[derive(Default)]
struct State {
    /// The lock's reference count: one for each owner, and for each handle that keeps the lock.
    reference_count: u32,
    /// How many of these references belong to a guard, a call or a request that has not ended.
    owners: u32,
    /// Whether the application has called `release` on the lock's guard.
    is_freed_on_purpose: bool,
    /// How many of the counted references belong to idle response streams. See
    /// [`Parked`].
    parked: u32,
    /// How many pieces of work under this lock have begun, have not ended, and may write.
    writers: u32,
    /// The earliest time at which the lock may become free, if set by [`HeldLock::hold_at_least`].
    kept_until: OptionalMoment,
    has_aborted_handler: bool,
    /// The store reported that the key is free, or contains another token.
    is_token_gone: bool,
    /// Why and when work under this lock was last cut.
    cut_by: Option<Cause>,
    cut_at: OptionalMoment,
    /// Whether the lock has been left to expire.
    is_left: bool,
    runs: Runs,
    /// Whether the lock was requested as any place of a semaphore.
    is_permit: bool,
    /// Whether the client of the request that acquired this lock has disconnected.
    has_client_left: bool,
    limit: Limit,
    on_one_thread: Vec<Weak<OneThread>>,
    duty: Duty,
}

/// What the background task currently does for a held lock: renew it, make sure that it is
/// released, or nothing.
#[derive(Default)]
enum Duty {
    Renew(Renewing),
    Release(Releasing),
    #[default]
    None,
}

impl Hold {
    /// Sets up a newly granted lock: records it in the metrics and the local lock table, and
    /// schedules its renewals. Returns its first reference.
    ///
    /// Fails if the acquiring future went unpolled for so long that the background task revoked its
    /// token. The error returns `claim`, so that the caller can start over.
    pub(crate) fn start(
        claim: Claim,
        wakeups: Option<Wakeups>,
        grant: Grant,
        delay: Duration,
    ) -> Result<Reference, Claim> {
        claim.begin_hold();
        let granted = grant.answered + delay;
        // Record the acquisition in the metrics before adding the lock to the table. Once the lock
        // is in the table, other threads can report it as lost, and the loss must not be recorded
        // first. If the metrics recorder panics here, dropping the claim cleans up the token.
        let metrics = claim.context.metrics.hold_started(claim.key(), granted);
        let duty = Duty::Renew(Renewing::new(&claim.context.settings, grant, delay));
        let state = State { reference_count: 1, owners: 1, duty, ..State::default() };
        let max_hold_ends = end_of(claim.context.settings.max_hold(), granted).0.into();
        let hold = Arc::new(Self {
            claim,
            granted,
            max_hold_ends,
            lease: Lease::new(grant.sent),
            loss: Notify::new(),
            fencing_token: OnceLock::new(),
            slot: TimerSlot::default(),
            state: Mutex::new(state),
            metrics: Mutex::new(Some(metrics)),
        });
        let is_taken =
            hold.context().engine.table.hold(&hold.claim.id, Arc::downgrade(&hold), wakeups, grant);
        if !is_taken {
            // The request's future stalled, and the background task has already revoked its token.
            // Return the claim so that the caller can restart. `try_unwrap` cannot fail, because
            // the new `Arc` has not been shared.
            return Arc::try_unwrap(hold)
                .map(|hold| hold.claim)
                .map_or_else(|hold| Ok(Reference::new(hold)), Err);
        }
        hold.background().schedule(&hold);
        Ok(Reference::new(hold))
    }

    /// When the work may start: when the lock was granted, or slightly later after a restart or
    /// failover of Redis.
    pub(crate) fn starts_at(&self) -> Moment {
        self.granted
    }

    pub(crate) fn key(&self) -> &LockKey {
        self.claim.key()
    }

    pub(crate) fn token(&self) -> &OwnerToken {
        self.claim.token()
    }

    /// Tracks the connections used to acquire this lock: which of them still owe a reply, and how
    /// new the connection that last replied is.
    pub(crate) fn attempts(&self) -> &Unanswered {
        &self.claim.token_state.unanswered
    }

    pub(crate) fn context(&self) -> &Arc<LockContext> {
        &self.claim.context
    }

    fn background(&self) -> &Background {
        &self.context().engine.background
    }

    fn now(&self) -> Moment {
        self.context().engine.clock.now()
    }

    fn deadline(&self) -> Moment {
        self.context().deadline(self.lease.confirmed())
    }

    /// The time at which the lock will be lost: the current lease deadline or the end of
    /// `max_hold`, whichever comes first.
    fn lost_at(&self) -> Moment {
        self.deadline().min(self.end_of_max_hold())
    }

    fn end_of_max_hold(&self) -> Moment {
        Moment(self.max_hold_ends.load(Ordering::Relaxed))
    }

    pub(crate) fn count_max_hold_from(self: &Arc<Self>, moment: Moment) {
        self.max_hold_ends.store(end_of(self.context().settings.max_hold(), moment).0, Ordering::Relaxed);
        // Reset the timer: the background task may be asleep until the next renewal, and `max_hold`
        // can now end before that.
        if moment != Moment::NEVER && self.context().settings.max_hold().is_some() {
            self.background().schedule(self);
        }
    }

    /// Time until the lock is lost unless it is renewed; zero if it is not held.
    pub(crate) fn remaining(&self) -> Duration {
        match self.lease.state() {
            LeaseState::Held => self.lost_at().since(self.now()),
            _ => Duration::ZERO,
        }
    }

    /// How long the lock has been held.
    pub(crate) fn age(&self) -> Duration {
        self.held_for(self.now())
    }

    fn held_for(&self, now: Moment) -> Duration {
        now.since(self.granted)
    }

    pub(crate) fn hold_at_least(&self, duration: Duration) {
        let until = self.granted + duration.min(MAX_KEPT);
        let mut state = self.state.lock();
        state.kept_until = OptionalMoment::of(state.kept_until.get().map_or(until, |kept| kept.max(until)));
        drop(state);
        if self.is_released() {
            self.context().metrics.log().of_key(Event::ReleasedDuringWork, self.key());
        }
    }

    /// Whether a `hold_at_least` period is still running. If so, releasing the lock leaves its key
    /// in the store.
    pub(crate) fn is_kept(&self) -> bool {
        let kept_until = self.state.lock().kept_until.get();
        kept_until.is_some_and(|until| self.now() < until)
    }

    /// Records in the metrics that a handler was aborted because this lock was lost. The HTTP layer
    /// can report the same abort from several places, so only the first call is counted.
    pub(crate) fn handler_aborted(&self) {
        let was_counted = std::mem::replace(&mut self.state.lock().has_aborted_handler, true);
        if !was_counted {
            self.context().metrics.handler_aborted();
        }
    }

    pub(crate) fn set_permit(&self) {
        self.state.lock().is_permit = true;
    }

    pub(crate) fn client_left(&self) {
        self.state.lock().has_client_left = true;
    }

    pub(crate) fn has_client_left(&self) -> bool {
        self.state.lock().has_client_left
    }

    /// Whether the lock stays held when its caller drops one reference.
    pub(crate) fn is_shared(&self) -> bool {
        self.state.lock().reference_count > 1
    }

    /// Whether the lock still has a reference, meaning that the protected work may still be running.
    pub(crate) fn has_references(&self) -> bool {
        self.state.lock().reference_count > 0
    }

    /// Wakes the work under this lock, which then checks whether it has to stop.
    pub(crate) fn wake_work(&self) {
        self.loss.notify_waiters();
    }

    /// Records the lock's release or loss in the metrics, and writes the log line returned by
    /// `report`. Only the first call has an effect.
    fn count(
        &self,
        outcome: ReleaseOutcome,
        loss: Option<LostReason>,
        now: Moment,
        report: impl FnOnce() -> Option<LogLine>,
    ) {
        let Some(mut metrics) = self.metrics.lock().take() else { return };
        self.context().typical_hold.add(self.held_for(now));
        // Catch panics from the application's metrics recorder. Unwinding would skip the caller's
        // cleanup and leave the token in the store.
        let _ = catch_unwind(AssertUnwindSafe(move || {
            metrics.ended(outcome, loss, report);
            self.context().metrics.released(outcome, now, self.held_for(now));
        }));
    }
}

fn end_of(max_hold: Option<Duration>, start: Moment) -> Moment {
    max_hold.map_or(Moment::NEVER, |limit| start + limit)
}

/// Whether the token may still be stored after the lock was lost for this reason.
fn end_after(reason: LostReason) -> End {
    match reason {
        LostReason::Deleted | LostReason::TakenOver | LostReason::Released => End::Removed,
        LostReason::Expired => End::Expired,
        LostReason::MaxHold | LostReason::Unconfirmed | LostReason::Drained => End::MaybeStored,
    }
}

impl fmt::Debug for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hold")
            .field("key", &self.context().metrics.key_display().show(self.key()))
            .field("token", self.token())
            .field("state", &self.lease.state())
            .finish_non_exhaustive()
    }
}
