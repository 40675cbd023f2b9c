//! Fetches a lock's fencing token.

use super::period::LeaseState;
use super::{Lease, Usage};
use crate::error::{LockError, LostReason};
use crate::lock::engine::background::Observer;
use crate::store::Fence;

impl<U: Usage> Lease<U> {
    pub(in crate::lock) async fn fencing_token(&self) -> Result<u64, LockError> {
        let settings = &self.context().settings;
        // Retry even if `max_wait` is zero. A zero `max_wait` only means "do not wait for other
        // holders"; work that already holds the lock should still survive a transient error.
        let retry_for = settings.max_wait().max(settings.command_timeout() * 2).min(settings.ttl());
        let give_up_at = self.now() + retry_for;
        let mut backoff = settings.backoff(self.token().seed());
        // Do not retry during a known outage, to avoid adding load. A background health check
        // detects when the store recovers.
        let may_retry = || self.now() < give_up_at && !self.context().engine.is_down();
        loop {
            match self.try_fencing_token().await {
                Err(LockError::Store(error)) if error.is_transient() && may_retry() => {
                    tokio::time::sleep(backoff.next_delay().min(give_up_at.since(self.now()))).await;
                }
                result => return result,
            }
        }
    }

    async fn try_fencing_token(&self) -> Result<u64, LockError> {
        let ended = match self.check_state() {
            LeaseState::Held => None,
            LeaseState::Lost(reason) => Some(LockError::Lost(reason)),
            LeaseState::Released => Some(LockError::Lost(LostReason::Released)),
        };
        if let Some(error) = ended {
            // Yield before returning the error. Otherwise a caller that retries in a loop would
            // block its thread and could never be cancelled.
            tokio::task::yield_now().await;
            return Err(error);
        }
        if let Some(&number) = self.fencing_token.get() {
            return Ok(number);
        }
        match self.context().engine.store.fence(self.owned()).await? {
            // Concurrent calls may each get a different number from the store. All of them return
            // whichever number was cached first, so that a held lock has only one fencing token.
            Fence::Minted(number) => Ok(*self.fencing_token.get_or_init(|| number)),
            Fence::Missing => Err(LockError::Lost(self.lose(self.reason_of_absence()))),
            Fence::NotOwned => Err(LockError::Lost(self.lose(LostReason::TakenOver))),
        }
    }
}
