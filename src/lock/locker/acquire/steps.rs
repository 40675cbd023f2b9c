//! Executes the [`Step`]s that the table picks for one claim, until the lock is granted or refused.

use tokio::sync::Notify;

use super::Acquisition;
use super::attempt::send_attempt;
use super::results::{held_by, stuck_leftover};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::engine::{Claim, Grant, LockContext, Next, Obstacle, Refusal, Step, WaitReason};
use crate::lock::locker::first_wait::note_wait;
use crate::lock::locker::wait::{RetryState, until_woken};
use crate::store::{StoreError, StoreErrorKind};
use crate::telemetry::WakeCause;

impl Acquisition<'_> {
    /// Alternates between attempts and waits, as directed by the local waiter table, until the lock
    /// is acquired. Returns the send and reply times of the successful command.
    ///
    /// Returns `None` if this future went unpolled for so long that the background task revoked its
    /// token. `stepped_at` then contains the time of the last step before that gap.
    pub(super) async fn take_steps(
        &mut self,
        claim: &mut Claim,
        mut next: Next,
        stepped_at: &mut Moment,
    ) -> Result<Option<Grant>, AcquireError> {
        let context = self.context();
        let engine = &context.engine;
        let mut now = *stepped_at;
        loop {
            if matches!(next.step, Step::Revoked) {
                return Ok(None);
            }
            *stepped_at = now;
            if next.is_contended {
                self.found_held(claim.key());
            }
            // Check for shutdown before running the step. Otherwise, a lock handed over by another
            // local request could start new work during shutdown.
            if engine.refuses_caller() {
                return Err(AcquireError::ShuttingDown);
            }
            match next.step {
                Step::Attempt => {
                    if let Some(error) = engine.availability.forbidden_command() {
                        return Err(AcquireError::Store(error));
                    }
                    let Some(may_hold_lock) = claim.token_state.begin_attempt() else { return Ok(None) };
                    let sent = now;
                    self.count_attempt();
                    // The key may already contain our token, for example if an earlier reply was lost.
                    // The store checks for this only on retries, so number such an attempt as at least 2.
                    let number = self.attempts.max(1 + u32::from(may_hold_lock));
                    let retry = self.retry.as_deref_mut();
                    let result;
                    (result, now) =
                        send_attempt(claim, &self.options, &self.holding, retry, number, sent).await;
                    let error = match result {
                        Ok(place) if now < context.deadline(sent) => {
                            if let Some(place) = place {
                                claim.id.set_key(place);
                            }
                            return Ok(Some(Grant { sent, answered: now }));
                        }
                        // The store granted the lock, but the reply arrived so late that the lock
                        // may already have expired. Treat this as a timeout. If the key still
                        // contains our token, the next attempt will succeed.
                        Ok(_) => {
                            let message = "the store granted the lock, but its reply arrived so late that the \
                                 lock may have expired";
                            AcquireError::Store(StoreError::new(StoreErrorKind::Timeout, message))
                        }
                        Err(error) => error,
                    };
                    next = self.refused(claim, error, sent, now);
                    continue;
                }
                Step::Take { sent } if now < context.deadline(sent) => {
                    return Ok(Some(Grant { sent, answered: now }));
                }
                // The lock was handed over or granted to a tried key, but the lease has since expired.
                // This request sends an acquire attempt next, which succeeds if the key still
                // contains its token.
                Step::Take { .. } | Step::Revoked => {}
                Step::Wait { woken, until, reason } => {
                    Box::pin(self.wait(claim, &woken, until, reason)).await
                }
                Step::Refuse(error) => return Err(error),
                Step::RefuseFor(hold) => return Err(held_by(&hold)),
            }
            now = engine.clock.now();
            next = engine.table.step(&claim.id, now);
        }
    }

    pub(super) fn count_attempt(&mut self) {
        self.attempts += 1;
        self.metrics.attempt_sent();
    }

    /// Reports a failed attempt to the local waiter table, which forwards the error to the requests
    /// queued behind this one.
    #[cold]
    pub(super) fn refused(&mut self, claim: &Claim, error: AcquireError, sent: Moment, now: Moment) -> Next {
        let LockContext { engine, settings, metrics, .. } = self.context();
        let error = match error {
            AcquireError::Contended(holder) => match engine.table.obstacle(&claim.id, &holder, now) {
                Obstacle::Other => AcquireError::Contended(holder),
                Obstacle::LocalRequest => AcquireError::Contended(holder.in_this_process(true)),
                Obstacle::Leftover => return engine.table.step(&claim.id, now),
                Obstacle::StuckLeftover => stuck_leftover(),
            },
            error => error,
        };
        if let AcquireError::Contended(holder) = &error
            && holder.remaining().is_none()
        {
            metrics.no_expiry(claim.key(), holder);
        }
        let give_up_at = self.options.retry_until(&error, now);
        let is_spent = settings.tuning().max_attempts.is_some_and(|most| self.attempts >= most);
        let backoff = || settings.backoff(claim.token().seed());
        let retry = self.retry.get_or_insert_with(|| {
            Box::new(RetryState::new(backoff(), self.options.arrived, sent, give_up_at))
        });
        retry.refused(claim.key(), &error, settings.ttl(), sent, give_up_at);
        engine.table.refused(&claim.id, Refusal { error, is_last: is_spent || now >= give_up_at }, now)
    }

    /// Waits until the next step is due, or the locker shuts down.
    async fn wait(&mut self, claim: &Claim, woken: &Notify, until: Moment, reason: WaitReason) {
        let engine = &self.context().engine;
        note_wait();
        self.log_wait(claim.key(), &reason);
        self.log_long_wait(claim);
        let cause = match (reason, &mut self.retry) {
            (WaitReason::Store { inherited }, Some(retry)) => retry.until_free(claim, inherited, woken).await,
            (WaitReason::Behind { waiters }, _) => {
                if !std::mem::replace(&mut self.was_queued, true) {
                    self.metrics.queued(waiters + 1);
                }
                until_woken(engine, woken, until).await.then_some(WakeCause::Local)
            }
            _ => {
                until_woken(engine, woken, until).await;
                None
            }
        };
        if let Some(cause) = cause {
            self.metrics.woken(cause);
        }
    }
}
