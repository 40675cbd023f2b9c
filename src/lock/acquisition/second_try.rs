//! A client must not be refused because of its own last request. So if a token that this process
//! is removing may have caused a refusal, the acquisition waits for that and starts once more.

use std::sync::Arc;

use tokio::time::timeout;

use super::{Acquired, Acquisition};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::removals::Leaving;

impl Acquisition<'_> {
    /// The removals that may have caused `error`. They may have ended since.
    pub(super) fn causes(&self, error: &AcquireError) -> Vec<Arc<Leaving>> {
        let holder = match error {
            AcquireError::Contended(holder) => holder.token(),
            AcquireError::QueueFull => None,
            _ => return Vec::new(),
        };
        let is_holder = |leaving: &Arc<Leaving>| holder == Some(&leaving.token);
        // If all places are taken, the store names only one of the holders.
        let may_be_any = holder.is_none() || self.key.has_limit();
        let mut causes = self.leaving.clone();
        causes.retain(|leaving| may_be_any || is_holder(leaving));
        if self.unless_held {
            // A job is not skipped because of a run that has failed meanwhile.
            causes.extend(self.context.engine.removals.of(&self.key).into_iter().filter(is_holder));
        }
        causes
    }

    pub(super) async fn try_again(
        &mut self,
        causes: Vec<Arc<Leaving>>,
        give_up: Moment,
    ) -> Result<Acquired, AcquireError> {
        let engine = &self.context.engine;
        self.clean_up();
        (self.head, self.unqueued, self.leaving) = (None, None, Vec::new());
        // The lock may be handed over to the first token, and then a clean-up removes that token.
        let first = self.token.clone();
        self.token = first.another();
        let removed = async {
            for cause in &causes {
                cause.ended().await;
            }
            // A release starts its clean-ups before it ends.
            for next in engine.removals.of(&self.key) {
                if next.token == first || causes.iter().any(|cause| cause.token == next.token) {
                    next.ended().await;
                }
            }
        };
        let left = (give_up + self.overtime()).since(engine.clock.now());
        if engine.shutdown.run_until_cancelled(timeout(left, removed)).await.is_none() {
            return Err(AcquireError::ShuttingDown);
        }
        let result = self.queue_and_compete(give_up, engine.clock.now()).await;
        if let Err(AcquireError::Contended(_) | AcquireError::QueueFull) = result {
            self.found_held();
        }
        result
    }
}
