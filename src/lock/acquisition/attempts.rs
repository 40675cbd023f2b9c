//! The attempts of an acquisition: it competes for the lock with other processes.

use std::time::Duration;

use tokio::time::sleep;

use super::waiting::Waiting;
use super::{Acquired, Acquisition};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::context::LockContext;
use crate::lock::queue::{QueueHead, WakeUps};
use crate::store::{Acquire, AcquirePlace, Attempt, StoreError, StoreErrorKind};

impl Acquisition<'_> {
    /// Asks the store until it grants the lock or a limit is reached.
    pub(super) async fn compete(
        &mut self,
        give_up: Moment,
        mut now: Moment,
    ) -> Result<Acquired, AcquireError> {
        let context = self.context;
        let engine = &context.engine;
        let unqueued = || self.unqueued.as_ref().map_or(Duration::ZERO, |unqueued| unqueued.pause());
        let mut pause = self.head.as_ref().map_or_else(unqueued, QueueHead::pause);
        if engine.keeper.jobs().is_crowded() {
            Box::pin(engine.keeper.jobs().until_relieved()).await;
            now = engine.clock.now();
        }
        // Before the first attempt, because a request of this process can release its place during the attempt.
        let mut waiting = self.key.has_limit().then(|| Box::new(self.waiting()));
        loop {
            if !pause.is_zero() && !engine.tasks.is_closed() {
                // Also if nothing is left of `max_wait`: clients that never wait would keep the lock from other processes.
                sleep(pause).await;
                now = engine.clock.now();
            }
            if engine.tasks.is_closed() {
                return Err(AcquireError::ShuttingDown);
            }
            if let Some(error) = engine.availability.forbidden_command() {
                return Err(AcquireError::Store(error));
            }
            let sent = now;
            let result = self.attempt(sent).await;
            now = engine.clock.now();
            let error = match result.and_then(|()| self.granted(sent, now)) {
                Ok(()) => {
                    if let (Some(head), Some(waiting)) = (&mut self.head, waiting)
                        && self.key.has_limit()
                    {
                        head.keep_for_next(waiting.into_wake_ups());
                    }
                    return Ok(Acquired { sent, granted: now });
                }
                Err(error) => error,
            };
            self.refused(&error, now);
            let max_attempts = context.settings.tuning().max_attempts;
            let is_last = max_attempts.is_some_and(|most| self.attempts >= most);
            let give_up = if is_connecting(&error) { give_up + self.overtime() } else { give_up };
            if is_last || now >= give_up || !self.may_succeed_later(&error) {
                return Err(error);
            }
            let waiting = waiting.get_or_insert_with(|| Box::new(self.waiting()));
            // Boxed, because the first attempt usually succeeds.
            let cause = Box::pin(waiting.until_free(engine, &error, give_up, now)).await;
            self.update_leaving(false);
            cause.into_iter().for_each(|cause| self.metrics.woken(cause));
            now = engine.clock.now();
            pause = self.head.as_ref().map_or(Duration::ZERO, |head| head.pause_at(now));
        }
    }

    async fn attempt(&mut self, sent: Moment) -> Result<(), AcquireError> {
        let LockContext { engine, settings, .. } = &**self.context;
        self.attempts += 1;
        self.metrics.attempt_sent();
        let earlier = std::mem::replace(&mut self.attempt_in_doubt, true);
        let may_be_ours = earlier || self.token_in_doubt;
        let mut attempt = Attempt::new(
            &self.key,
            &self.token,
            settings.ttl(),
            settings.command_timeout(),
            &self.unanswered,
        );
        attempt.number = self.attempts.max(1 + u32::from(may_be_ours));
        let result = if self.key.has_limit() {
            engine.store.acquire_place(attempt).await.map(|answer| match answer {
                AcquirePlace::Acquired(place) => {
                    self.place = Some(Box::new(place));
                    Acquire::Acquired
                }
                AcquirePlace::Full(holder) => Acquire::Held(holder),
            })
        } else {
            engine.store.acquire(attempt).await
        };
        self.context.note_answer(sent, &result);
        match result {
            Ok(Acquire::Acquired) => {
                // The store may have sent the attempt twice, and the first one may still arrive.
                self.attempt_in_doubt = earlier || !self.unanswered.is_empty();
                Ok(())
            }
            Ok(Acquire::Held(holder)) => {
                self.attempt_in_doubt = earlier || !self.unanswered.is_empty();
                if holder.remaining().is_none() {
                    self.context.metrics.no_expiry(&self.key, &holder);
                }
                Err(AcquireError::Contended(holder))
            }
            Err(error) => {
                self.attempt_in_doubt = earlier || error.is_unresolved();
                Err(AcquireError::Store(engine.availability.check_outage(
                    error,
                    self.started,
                    engine.clock.now(),
                )))
            }
        }
    }

    /// The attempt sent at `sent` has succeeded. If the answer took too long, the lock may have expired already.
    fn granted(&mut self, sent: Moment, now: Moment) -> Result<(), AcquireError> {
        if now < self.context.deadline(sent) {
            self.token_in_doubt = false;
            return Ok(());
        }
        // The next attempt uses the same token and gets the lock if it is still ours.
        self.token_in_doubt = true;
        Err(AcquireError::Store(StoreError::new(
            StoreErrorKind::Timeout,
            "lock was granted too late to be used",
        )))
    }

    /// Counts a refusal of the store, and tells those who wait behind this request.
    fn refused(&mut self, error: &AcquireError, now: Moment) {
        let is_leaving = !self.causes(error).is_empty();
        if matches!(error, AcquireError::Contended(_)) && !is_leaving {
            self.found_held();
        }
        match &self.head {
            // There may be places for them in a moment.
            Some(head) if is_leaving && self.key.has_limit() => head.competes(now),
            Some(head) => head.refused(error.clone(), now),
            None => {}
        }
    }

    fn may_succeed_later(&self, error: &AcquireError) -> bool {
        match error {
            AcquireError::Contended(_) => !self.unless_held,
            AcquireError::Store(error) => error.kind().is_transient(),
            _ => false,
        }
    }

    fn waiting(&mut self) -> Waiting {
        let LockContext { settings, .. } = &**self.context;
        let new = || WakeUps::new(&self.key, &self.token, settings.command_timeout());
        let wake_ups = self.head.as_mut().map_or_else(new, |head| head.wake_ups(new));
        Waiting::new(wake_ups, settings.backoff(self.token.seed()))
    }
}

/// Whether the attempt has failed because its connection is still being opened.
fn is_connecting(error: &AcquireError) -> bool {
    matches!(error, AcquireError::Store(error) if error.is_inconclusive() && error.kind() == StoreErrorKind::Timeout)
}
