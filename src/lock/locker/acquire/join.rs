//! Shares the result of one attempt with the requests that joined it. The table decides which
//! requests join, see `table/shared_attempt.rs`.

use tokio::time::{sleep, timeout};

use super::Acquisition;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::table::Joinable;
use crate::store::{Evidence, StoreErrorKind};

impl Acquisition<'_> {
    /// Ends this request's shared attempt, and fails the requests that joined it with `error`.
    pub(super) fn publish(&mut self, error: impl FnOnce() -> AcquireError) {
        if let Some(attempt) = self.shared_attempt.take() {
            attempt.send_replace(Some(error()));
        }
    }

    /// Fails with the result of another request's `attempt`, as if this request had sent it.
    ///
    /// Returns `Ok` if this request has to send its own attempt after all. That happens if the
    /// other request was cancelled, met a leftover, or was not polled by `until`, or if this
    /// request would retry the error.
    pub(super) async fn join(
        &mut self,
        key: &LockKey,
        Joinable { attempt, until }: Joinable,
    ) -> Result<(), AcquireError> {
        let engine = &self.context().engine;
        let _listed = engine.table.list_joined(key.clone(), self.options);
        let own_timeout = engine.clock.now() + self.options.command_timeout;
        let error = async {
            let mut result = attempt.upgrade()?.subscribe();
            let published = timeout(until.since(engine.clock.now()), result.wait_for(Option::is_some));
            let error = published.await.ok()?.ok()?.clone()?;
            // This request times out no earlier than with its own attempt. Otherwise a short stall
            // would count as an outage for a request that has only just joined, and
            // `OnStoreError::Proceed` would start all such handlers together, without a lock.
            let left = own_timeout.since(engine.clock.now());
            if is_silence(&error) && !left.is_zero() {
                sleep(left).await;
            }
            Some(error)
        };
        let error = tokio::select! {
            biased;
            () = engine.caller_refused() => return Err(AcquireError::ShuttingDown),
            error = error => error,
        };
        let now = engine.clock.now();
        match error {
            Some(error) if now >= self.options.retry_until(&error, now) => Err(error),
            _ => {
                (self.options.has_joined, self.options.since) = (true, now);
                Ok(())
            }
        }
    }
}

fn is_silence(error: &AcquireError) -> bool {
    matches!(error, AcquireError::Store(error) if error.kind() == StoreErrorKind::Timeout && error.evidence() == Evidence::StoreFailed)
}
