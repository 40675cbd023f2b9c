//! Background maintenance of a held lock: renewing it, watching its key for changes, and detecting
//! when the lease or `max_hold` runs out.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tracing::level_filters::LevelFilter;

use super::period::LeaseState;
use super::{Duty, Lease, Usage};
use crate::clock::Moment;
use crate::error::LostReason;
use crate::lock::engine::background::{LongHold, Observer, Pace, Scheduled, TimerSlot};
use crate::lock::engine::outage::MeteredStore;
use crate::lock::engine::table::Grant;
use crate::lock::settings::LockSettings;
use crate::log;
use crate::store::{Owned, Ownership, Recheck, Renewal, StoreError};
use crate::telemetry::RenewalOutcome;

/// Each renewal is sent early by a random fraction of the renewal interval: up to `FIRST_JITTER`
/// for the first renewal, and up to `JITTER` for later ones. Otherwise locks that were acquired
/// together would all be renewed at the same moment.
const FIRST_JITTER: f64 = 0.6;
const JITTER: f64 = 0.15;
/// The initial backoff after a failed renewal, which doubles with each failure. It is short because
/// reconnecting fixes most errors.
const FIRST_RETRY: Duration = Duration::from_millis(10);
/// Between two renewals, only this many change notifications cause an immediate read to check that
/// we still own the key. Later reads are rate-limited. One notification is always expected, because
/// our own renewal modifies the key.
const MAX_NOTIFICATIONS: u8 = 3;

pub(super) struct Renewing {
    /// When the next renewal is due, unless one is in flight.
    due: Moment,
    pub(super) is_in_flight: bool,
    /// The number of renewals that have failed since the last successful one.
    pub(super) failures: u32,
    /// When the background task should start watching the key. [`Moment::NEVER`] if the key is
    /// already being watched.
    watch_at: Moment,
    /// The number of key changes that the store has reported since the last renewal began.
    notifications: u8,
    /// Keeps the background task connected to the server, so that a server restart is detected. Set
    /// when the key is first watched.
    long_hold: Option<LongHold>,
}

impl Renewing {
    pub(super) fn new(settings: &LockSettings, grant: Grant, delay: Duration) -> Self {
        Self {
            // A non-zero `delay` means that Redis may have just restarted or failed over. Renew
            // immediately to check that the new server has this lock. The background task does the
            // same for all held locks, but may have done so before this lock was registered.
            due: if delay.is_zero() {
                next_renewal(settings, grant.sent, FIRST_JITTER)
            } else {
                grant.answered
            },
            is_in_flight: false,
            failures: 0,
            // Subscribe to key changes after `watch_after`, or at `max_hold` if that is sooner. A
            // later subscription would never start, because `max_hold` cancels this lock's timer.
            // Work that runs past `max_hold` still needs the notifications (see `is_interested`).
            watch_at: grant.answered
                + settings.tuning().watch_after.min(settings.max_hold().unwrap_or(Duration::MAX)),
            notifications: 0,
            long_hold: None,
        }
    }

    pub(super) fn was_tried(&self) -> bool {
        self.is_in_flight || self.failures > 0
    }

    /// Whether the timer for subscribing to key changes is still pending, and fires by `moment`.
    pub(super) fn is_watched_by(&self, moment: Moment) -> bool {
        self.long_hold.is_none() && self.watch_at <= moment
    }
}

fn next_renewal(settings: &LockSettings, sent: Moment, jitter: f64) -> Moment {
    let pause = settings.renew_every();
    sent + pause.saturating_sub(pause.min(settings.ttl()).mul_f64(fastrand::f64() * jitter))
}

impl<U: Usage> Scheduled for Lease<U> {
    fn slot(&self) -> &TimerSlot {
        &self.slot
    }

    fn due_at(&self) -> Option<Moment> {
        match &self.state.lock().duty {
            Duty::Renew(renewing) => {
                let renew_at = if renewing.is_in_flight { Moment::NEVER } else { renewing.due };
                Some(self.lost_at().min(renew_at).min(renewing.watch_at))
            }
            Duty::Release(releasing) => releasing.take_over_at,
            Duty::None => None,
        }
    }

    fn run_due(
        self: Arc<Self>,
        now: Moment,
        store: &Arc<dyn MeteredStore>,
    ) -> Option<BoxFuture<'static, ()>> {
        let starts_watch = self.if_renewing(|renewing| {
            if now < renewing.watch_at {
                return false;
            }
            renewing.watch_at = Moment::NEVER;
            renewing.long_hold.get_or_insert_with(|| self.background().long_hold());
            true
        });
        if starts_watch == Some(true) {
            self.background().watch(Arc::clone(&self) as _);
        }
        let is_release_stuck = matches!(&self.state.lock().duty, Duty::Release(release) if release.take_over_at.is_some_and(|at| at <= now));
        if is_release_stuck {
            self.release_in_background();
        } else if let Some(reason) = self.expired_reason(now) {
            self.lose(reason);
        }
        let starts_renewal = self.if_renewing(|renewing| {
            let is_due = !renewing.is_in_flight && renewing.due <= now;
            if is_due {
                renewing.is_in_flight = true;
                renewing.notifications = 0;
                // Set the retry time up front, in case the renewal never completes because it
                // panics or its runtime shuts down.
                renewing.due = self.retry_at(now, self.context().settings.command_timeout());
            }
            is_due
        });
        self.reschedule();
        starts_renewal?.then(|| {
            // The next renewal is scheduled even if this one panics, or its runtime shuts down.
            let lease = DropGuard::new(self, |lease| {
                lease.if_renewing(|renewing| renewing.is_in_flight = false);
                lease.reschedule();
            });
            let store = Arc::clone(store);
            Box::pin(async move { lease.renew(&*store).await }) as _
        })
    }

    /// Schedules an immediate renewal to check that the server still has the lock. This detects a
    /// loss even if the key is not being watched.
    fn renew_now(self: Arc<Self>, now: Moment, which: Recheck) -> bool {
        let renews = self.if_renewing(|renewing| {
            let renews = which == Recheck::All || renewing.failures > 0 && !renewing.is_in_flight;
            if renews {
                renewing.due = now;
                // A renewal that is in flight may be waiting for a server that has been replaced.
                // Clearing the flag lets the background task start a new renewal without waiting
                // for that one.
                renewing.is_in_flight = false;
            }
            renews
        });
        self.reschedule();
        renews.unwrap_or(false)
    }
}

impl<U: Usage> Lease<U> {
    /// Calls `apply` on the renewal state. Returns `None` if the lock is no longer being renewed.
    fn if_renewing<T>(&self, apply: impl FnOnce(&mut Renewing) -> T) -> Option<T> {
        if let Duty::Renew(renewing) = &mut self.state.lock().duty { Some(apply(renewing)) } else { None }
    }

    /// Whether the lock is still being renewed. Renewals stop when the lock is lost, unless the
    /// loss was caused by a shutdown timeout.
    pub(in crate::lock) fn is_renewed(&self) -> bool {
        self.if_renewing(|_| ()).is_some()
    }

    pub(super) fn stop_renewing(&self) {
        let mut state = self.state.lock();
        // Another thread may have just started releasing the lock. In that case, leave the release
        // state and its timer untouched.
        if matches!(state.duty, Duty::Renew(_)) {
            state.duty = Duty::None;
            drop(state);
            self.background().unschedule(&self.slot);
        }
    }

    /// Returns when to retry a failed renewal: after `pause` or half of the remaining lease,
    /// whichever is shorter. The cap ensures that the retry is due before the lease expires.
    fn retry_at(&self, now: Moment, pause: Duration) -> Moment {
        now + pause.min(self.deadline().since(now) / 2)
    }

    /// Queries the store, and marks the lock as lost if the key no longer contains the token. Store
    /// errors are ignored, because the local lease deadline still applies.
    pub(crate) async fn verify_token(&self) {
        let Owned { key, token, timeout, .. } = self.owned();
        match self.context().engine.store.holder(key, timeout).await {
            Ok(None) => self.found(Ownership::Free),
            Ok(Some(holder)) if holder.token() != Some(token) => self.found(Ownership::Other),
            Ok(Some(_)) | Err(_) => {}
        }
    }

    async fn renew(&self, store: &dyn MeteredStore) {
        U::until_renewal_is_wanted(self).await;
        let sent = self.now();
        let left = self.deadline().since(sent);
        // The lock may have been released or lost since this renewal was scheduled.
        if left.is_zero() || !self.is_renewed() {
            return;
        }
        let context = self.context();
        let mut owned = self.owned();
        owned.timeout = owned.timeout.min(left);
        let result = match context.engine.availability.forbidden_command() {
            // The store is denying permission for a command that locks depend on, so this lock
            // could not be released later. Skip the renewal and let the lock expire.
            Some(error) => Err(error),
            None => store.renew(owned, context.settings.ttl()).await,
        };
        context.note_permission(&result);
        if result.as_ref().map_or_else(StoreError::is_unresolved, |answer| *answer == Renewal::Renewed) {
            self.claim.renewed(self.now());
        }
        // Ignore the reply if the lock was released during the renewal. A missing key is then
        // expected, and must not be reported as a loss.
        if self.is_renewed() {
            self.renewed(sent, result);
        }
    }

    /// Applies the result of a renewal. Each match arm updates the lock's state before recording
    /// metrics, because the application's metrics recorder can panic.
    fn renewed(&self, sent: Moment, result: Result<Renewal, StoreError>) {
        let settings = &self.context().settings;
        let metrics = self.metrics();
        if let Some(held) = &mut *self.hold_metrics.lock() {
            held.still_held(metrics);
        }
        let now = self.now();
        match result {
            Ok(Renewal::Renewed) => {
                // A renewal confirmed after the lease deadline cannot save the lock, because other
                // code may already have treated the lock as lost.
                if let Some(reason) = self.expired_reason(now) {
                    self.lose(reason);
                    return metrics.renewal_finished(RenewalOutcome::Renewed);
                }
                debug_assert!(sent <= now, "a lease counts from the time at which its command was sent");
                let left = self.deadline().since(now);
                self.period.extend(sent);
                self.if_renewing(|renewing| {
                    renewing.failures = 0;
                    renewing.due = next_renewal(settings, sent, JITTER);
                });
                metrics.renewal_finished(RenewalOutcome::Renewed);
                metrics.renewed_with(left.as_secs_f64() / settings.ttl().as_secs_f64());
            }
            Ok(renewal) => {
                self.found(if renewal == Renewal::NotOwned { Ownership::Other } else { Ownership::Free });
                metrics.renewal_finished(RenewalOutcome::NotOwned);
            }
            Err(error) => {
                self.if_renewing(|renewing| {
                    let pause =
                        (FIRST_RETRY * (1 << renewing.failures.min(10))).min(settings.command_timeout());
                    renewing.failures += 1;
                    renewing.due = self.retry_at(now, pause.mul_f64(0.5 + fastrand::f64() / 2.0));
                });
                metrics.renewal_finished(RenewalOutcome::Error);
                if LevelFilter::current() >= LevelFilter::DEBUG {
                    let lock = metrics.name();
                    log::write(move || {
                        tracing::debug!(lock, error = error.to_string(), "lock renewal failed")
                    });
                }
            }
        }
    }
}

impl<U: Usage> Observer for Lease<U> {
    fn owned(&self) -> Owned<'_> {
        Owned::new(self.key(), self.token(), self.context().settings.command_timeout())
    }

    /// Whether this lock still needs change notifications for its key.
    ///
    /// A shutdown timeout or `max_hold` marks the lock as lost but leaves its token in the store,
    /// so work that keeps running is still protected. We need to know if that token disappears:
    /// another request could then acquire the lock, and the work's result must not be trusted.
    fn is_interested(&self) -> bool {
        match self.period.state() {
            LeaseState::Held => true,
            LeaseState::Lost(_) => self.is_in_use() && self.excludes_others(),
            LeaseState::Released => false,
        }
    }

    /// Decides how soon to re-read the key after a change notification.
    ///
    /// Reads are rate-limited after `MAX_NOTIFICATIONS` notifications, to prevent a feedback loop. When
    /// Redis's client tracking table is full, reading key A evicts key B, which sends a
    /// notification for B. Reading B then evicts another key, and so on. A rate-limited key is
    /// read, and so tracked again, by the next renewal at the latest.
    fn on_notification(&self, now: Moment) -> Pace {
        let notifications = self.if_renewing(|renewing| {
            renewing.notifications = renewing.notifications.saturating_add(1);
            if renewing.notifications > MAX_NOTIFICATIONS {
                renewing.watch_at = now;
            }
            renewing.notifications
        });
        if notifications.is_some_and(|notifications| notifications <= MAX_NOTIFICATIONS) {
            Pace::Immediate
        } else {
            Pace::Paced
        }
    }

    fn found(&self, ownership: Ownership) {
        match ownership {
            Ownership::Ours => return,
            Ownership::Other => self.lose(LostReason::TakenOver),
            Ownership::Free => self.lose(self.reason_of_absence()),
        };
    }
}
