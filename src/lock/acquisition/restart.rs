//! A client must not be refused because of its own last request. So if a token that this process
//! is removing may have caused a refusal, the acquisition waits for that and starts again.
//!
//! A release that began after the acquisition does not count: it is that of a rival. A key with a
//! limit is the exception, because the rival can take the client's old place before it frees its own.

use std::sync::Arc;

use futures_util::future::select_all;
use tokio::time::timeout;

use super::{Acquired, Acquisition};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::removals::{Leaving, RemovedBy};

/// How often a request starts again because of the releases of rivals. Under overload, some
/// release is always under way.
const MAX_RIVALS: u32 = 4;

impl Acquisition<'_> {
    /// Lists the removals that may cause the next refusal.
    pub(super) fn update_leaving(&mut self, with_rivals: bool) {
        let earlier = std::mem::replace(&mut self.leaving, self.context.engine.removals.of(&self.key));
        self.leaving.retain(|leaving| {
            with_rivals
                || leaving.by == RemovedBy::CleanUp
                || earlier.iter().any(|known| Arc::ptr_eq(known, leaving))
        });
    }

    /// The removals that may have caused `error`. They may have ended since.
    pub(super) fn causes(&self, error: &AcquireError) -> Vec<Arc<Leaving>> {
        let holder = match error {
            AcquireError::Contended(holder) => holder.token(),
            AcquireError::QueueFull => None,
            _ => return Vec::new(),
        };
        let is_holder = |leaving: &Leaving| holder == Some(&leaving.token);
        // If all places are taken, the store names only one of the holders.
        let may_be_any = holder.is_none() || self.key.has_limit();
        let mut causes = self.context.engine.removals.of(&self.key);
        causes.retain(|leaving| leaving.by == RemovedBy::CleanUp && is_holder(leaving));
        causes.extend(self.leaving.iter().filter(|leaving| may_be_any || is_holder(leaving)).cloned());
        causes
    }

    /// Continues after `error` as long as a removal may be its cause.
    pub(super) async fn restart(
        &mut self,
        mut error: AcquireError,
        give_up: Moment,
    ) -> Result<Acquired, AcquireError> {
        let (engine, mut restarts) = (&self.context.engine, 0);
        loop {
            // No queue limits how many requests wait here, so those without a place in one end early.
            let end = if matches!(error, AcquireError::QueueFull) { self.started } else { give_up };
            let (left, causes) = ((end + self.overtime()).since(engine.clock.now()), self.causes(&error));
            if causes.is_empty() || left.is_zero() {
                if matches!(error, AcquireError::Contended(_) | AcquireError::QueueFull) {
                    self.found_held();
                }
                return Err(error);
            }
            self.clean_up();
            (self.head, self.unqueued) = (None, None);
            // The lock may still be handed over to the old token, which a clean-up then removes.
            self.token = self.token.another();

            let removed = select_all(causes.iter().map(|cause| Box::pin(cause.ended())));
            if engine.shutdown.run_until_cancelled(timeout(left, removed)).await.is_none() {
                return Err(AcquireError::ShuttingDown);
            }
            let now = engine.clock.now();
            if let Some(outage) = engine.availability.outage(now).filter(|_| now >= give_up) {
                return Err(AcquireError::Store(outage));
            }
            restarts += 1;
            self.update_leaving(self.key.has_limit() && restarts <= MAX_RIVALS);
            error = match self.queue_and_compete(give_up, now).await {
                Ok(acquired) => return Ok(acquired),
                Err(error) => error,
            };
        }
    }
}
