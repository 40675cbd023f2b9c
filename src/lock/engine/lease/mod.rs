//! The lease of one held lock: its validity, its renewal and its end. It knows nothing of work.
//!
//! The lease's user sets when `max_hold` ends, and ends the lease in one of three ways:
//!
//! | call | the token |
//! |---|---|
//! | [`Lease::begin_release`], if the lease is valid | is removed by one release command, see [`release`] |
//! | [`Lease::end_lost`], after a loss | is removed by a background cleanup, if it may still be stored |
//! | [`Lease::expire`] | stays in the store until its TTL ends |
//!
//! **Nothing else removes the token.** A loss only wakes the user, and stops the renewals. The lease asks its
//! user the two questions of [`Usage`].

mod fencing;
mod period;
mod release;
mod renewal;
mod snapshot;
mod validity;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::period::{LeaseState, Period};
use self::release::Releasing;
pub(crate) use self::release::Sender;
use self::renewal::Renewing;
pub(crate) use self::snapshot::HeldSnapshot;
use super::LockContext;
use super::background::{Background, TimerSlot, Wakeups};
use super::claim::{Claim, End};
use super::table::{AnyLease, Grant};
use crate::clock::{Moment, OptionalMoment};
use crate::error::LostReason;
use crate::key::LockKey;
use crate::store::OwnerToken;
use crate::sync::{Mutex, MutexGuard};
use crate::telemetry::{Event, HoldMetrics, LockMetrics, LogLine, ReleaseOutcome, contain_panic};

/// The maximum duration for [`HeldLock::hold_at_least`](crate::HeldLock::hold_at_least), long
/// enough for a yearly job.
const MAX_COOLDOWN: Duration = Duration::from_hours(400 * 24);

/// What the user of a lease knows about it. The lease stores this value, and asks it two questions.
pub(crate) trait Usage: Sized + Send + 'static {
    /// Whether anything may still rely on the token. That is possible even after a loss.
    fn is_in_use(&self) -> bool;
    /// Awaited before each renewal. The lease runs out if this takes too long.
    fn until_renewal_is_wanted(lease: &Lease<Self>) -> impl Future<Output = ()> + Send;
}

pub(crate) struct Lease<U> {
    claim: Claim,
    /// When the work under this lock may start: the time of the grant, plus any delay after a
    /// restart or failover of Redis.
    granted: Moment,
    /// The [`Moment`] at which `max_hold` ends. [`Moment::NEVER`] if there is no limit, or while the
    /// call is still waiting for other keys.
    max_hold_ends: AtomicU64,
    /// Stored outside the `state` mutex, because the period is read every time the work is polled.
    period: Period,
    /// Notified at a loss. The user may notify it for reasons of its own.
    pub(in crate::lock) changed: Notify,
    /// The fencing token, fetched from the store on first use.
    fencing_token: OnceLock<u64>,
    slot: TimerSlot,
    /// While this mutex is held, do not call application code or use the timer queue: both can lock
    /// this mutex again, which would deadlock.
    state: Mutex<State<U>>,
    /// The metrics to record when the lock is lost or released. The first of those events takes the
    /// value out of the `Option`, so only one is recorded.
    hold_metrics: Mutex<Option<HoldMetrics>>,
}

/// The mutable state of a held lock. Keep it small, because a process can hold many thousands of
/// locks.
pub(in crate::lock) struct State<U> {
    /// Shares the lease's mutex, so that a request locks no second one, and so that the user can read its
    /// state and begin the release atomically.
    pub(in crate::lock) usage: U,
    /// The earliest time at which the lock may become free, if set by [`Lease::hold_at_least`].
    cooldown_end: OptionalMoment,
    /// The store reported that the key is free, or contains another token.
    is_token_gone: bool,
    duty: Duty,
}

/// What the background task currently does for a held lock: renew it, make sure that it is
/// released, or nothing.
enum Duty {
    Renew(Renewing),
    Release(Releasing),
    None,
}

impl<U: Usage> Lease<U> {
    /// Sets up a newly granted lock: records it in the metrics and the local lock table, and
    /// schedules its renewals.
    ///
    /// Fails if the acquiring future went unpolled for so long that the background task revoked its
    /// token. The error returns `claim`, so that the caller can start over.
    pub(in crate::lock) fn start(
        claim: Claim,
        wakeups: Option<Wakeups>,
        grant: Grant,
        delay: Duration,
        usage: U,
    ) -> Result<Arc<Self>, Claim> {
        claim.begin_hold();
        let granted = grant.answered + delay;
        // Record the acquisition in the metrics before adding the lock to the table. Once the lock
        // is in the table, other threads can report it as lost, and the loss must not be recorded
        // first. If the metrics recorder panics here, dropping the claim cleans up the token.
        let metrics = claim.context.metrics.hold_started(claim.key(), granted);
        let duty = Duty::Renew(Renewing::new(&claim.context.settings, grant, delay));
        let state = State { usage, cooldown_end: OptionalMoment::NONE, is_token_gone: false, duty };
        let max_hold_ends = end_of(claim.context.settings.max_hold(), granted).0.into();
        let lease = Arc::new(Self {
            claim,
            granted,
            max_hold_ends,
            period: Period::new(grant.sent),
            changed: Notify::new(),
            fencing_token: OnceLock::new(),
            slot: TimerSlot::default(),
            state: Mutex::new(state),
            hold_metrics: Mutex::new(Some(metrics)),
        });
        let erased = Arc::downgrade(&lease);
        if !lease.context().engine.table.hold(&lease.claim.id, erased, wakeups, grant) {
            // The request's future went unpolled, and the background task has already revoked its token.
            // Return the claim so that the caller can restart. `try_unwrap` cannot fail, because
            // the new `Arc` has not been shared.
            return Arc::try_unwrap(lease).map_or_else(Ok, |lease| Err(lease.claim));
        }
        lease.reschedule();
        Ok(lease)
    }

    /// Returns the lease that the table has stored, unless it has ended.
    pub(in crate::lock) fn upgrade(erased: &AnyLease) -> Option<Arc<Self>> {
        erased.upgrade()?.downcast().ok()
    }

    pub(in crate::lock) fn lock(&self) -> MutexGuard<'_, State<U>> {
        self.state.lock()
    }

    /// When the work may start: when the lock was granted, or slightly later after a restart or
    /// failover of Redis.
    pub(in crate::lock) fn starts_at(&self) -> Moment {
        self.granted
    }

    pub(crate) fn key(&self) -> &LockKey {
        self.claim.key()
    }

    pub(crate) fn token(&self) -> &OwnerToken {
        self.claim.token()
    }

    /// How long a standby, which first found the key held at `since`, must wait before it starts its work.
    pub(crate) fn delay_of_standby(&self, since: Moment) -> Duration {
        let (monitor, attempts) =
            (self.context().engine.monitor.as_ref(), &self.claim.token_state.unanswered);
        monitor.map_or(Duration::ZERO, |monitor| monitor.standby_start_delay(since, attempts))
    }

    /// Cancelled when a drain begins.
    pub(crate) fn draining(&self) -> &CancellationToken {
        &self.context().engine.shutdown.begun
    }

    pub(crate) fn metrics(&self) -> &LockMetrics {
        &self.context().metrics
    }

    pub(in crate::lock) fn context(&self) -> &Arc<LockContext> {
        &self.claim.context
    }

    fn background(&self) -> &Background {
        &self.context().engine.background
    }

    pub(crate) fn now(&self) -> Moment {
        self.context().engine.clock.now()
    }

    fn deadline(&self) -> Moment {
        self.context().deadline(self.period.confirmed())
    }

    /// The time at which the lock will be lost: the current lease deadline or the end of
    /// `max_hold`, whichever comes first.
    fn lost_at(&self) -> Moment {
        self.deadline().min(self.end_of_max_hold())
    }

    pub(in crate::lock) fn end_of_max_hold(&self) -> Moment {
        Moment(self.max_hold_ends.load(Ordering::Relaxed))
    }

    /// Call [`reschedule`](Self::reschedule) afterwards if `end` can come before the timer fires.
    pub(in crate::lock) fn set_end_of_max_hold(&self, end: Moment) {
        self.max_hold_ends.store(end.0, Ordering::Relaxed);
    }

    /// Lets `max_hold` end within `time`, unless it ends sooner already.
    pub(in crate::lock) fn shorten_max_hold(self: &Arc<Self>, time: Duration) {
        self.max_hold_ends.fetch_min((self.now() + time).0, Ordering::Relaxed);
        self.reschedule();
    }

    /// Sets the background task's timer for this lease. Do not call this while the state is locked.
    pub(in crate::lock) fn reschedule(self: &Arc<Self>) {
        self.background().schedule(self);
    }

    pub(in crate::lock) fn count_max_hold_from(self: &Arc<Self>, moment: Moment) {
        self.set_end_of_max_hold(end_of(self.context().settings.max_hold(), moment));
        // Reset the timer: the background task may be asleep until the next renewal, and `max_hold`
        // can now end before that.
        if moment != Moment::NEVER && self.context().settings.max_hold().is_some() {
            self.reschedule();
        }
    }

    /// Time until the lock is lost unless it is renewed; zero if it is not held.
    pub(in crate::lock) fn remaining(&self) -> Duration {
        match self.period.state() {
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

    pub(in crate::lock) fn hold_at_least(&self, duration: Duration) {
        let until = self.granted + duration.min(MAX_COOLDOWN);
        let mut state = self.state.lock();
        state.cooldown_end = OptionalMoment::of(state.cooldown_end.get().map_or(until, |end| end.max(until)));
        drop(state);
        if self.is_released() {
            self.metrics().log().of_key(Event::ReleasedDuringWork, self.key());
        }
    }

    /// Whether a `hold_at_least` period is still running. If so, releasing the lock leaves its key
    /// in the store.
    pub(crate) fn has_cooldown(&self) -> bool {
        let cooldown_end = self.state.lock().cooldown_end.get();
        cooldown_end.is_some_and(|until| self.now() < until)
    }

    /// Whether a shutdown must wait for this lock, because it is in use and the token may still be stored.
    /// This can be true even for a lost lock.
    pub(in crate::lock) fn delays_drain(&self) -> bool {
        self.is_in_use() && self.claim.delays_drain()
    }

    fn is_in_use(&self) -> bool {
        self.state.lock().usage.is_in_use()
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
        let Some(mut metrics) = self.hold_metrics.lock().take() else { return };
        self.context().typical_hold.add(self.held_for(now));
        // Catch panics from the application's metrics recorder. Unwinding would skip the caller's
        // cleanup and leave the token in the store.
        contain_panic(move || {
            metrics.ended(outcome, loss, report);
            self.metrics().released(outcome, now, self.held_for(now));
        });
    }
}

fn end_of(max_hold: Option<Duration>, start: Moment) -> Moment {
    max_hold.map_or(Moment::NEVER, |limit| start + limit)
}

/// Whether the token may still be stored after the lock was lost for this reason.
fn end_after(reason: LostReason) -> End {
    match reason {
        LostReason::Deleted | LostReason::TakenOver | LostReason::Released => End::NeedsNoCleanup,
        LostReason::Expired => End::Expired,
        LostReason::MaxHold | LostReason::Unconfirmed | LostReason::Drained => End::MaybeStored,
    }
}

impl<U: Usage> fmt::Debug for Lease<U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hold")
            .field("key", &self.metrics().key_display().show(self.key()))
            .field("token", self.token())
            .field("state", &self.period.state())
            .finish_non_exhaustive()
    }
}
