//! Releases locks and hands them over, through the queue of waiting processes if the server allows
//! it.

use std::time::Duration;

use super::RedisStore;
use crate::store::redis::commands;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::queue::release_args;
use crate::store::{Owned, OwnerToken, Release, StoreError};

impl RedisStore {
    /// Releases the lock, or hands it over to the token in `next`. Uses the queue script if
    /// possible, so that waiting processes get their turn, and otherwise the plain script.
    #[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice")]
    pub(super) fn release_or_hand_over(
        &self,
        owned: Owned<'_>,
        next: Option<(&OwnerToken, Duration)>,
    ) -> impl Future<Output = Result<Release, StoreError>> {
        async move {
            let mut was_sent = false;
            if let Some(pass_on) = self.queue.pass_on(owned) {
                let args = release_args(owned, pass_on, next);
                let result = self
                    .router
                    .run(owned.key, owned.timeout, &commands::release_queued(owned.key, &args))
                    .await;
                match self.queue.unless_refused(owned.key, result) {
                    Ok(reply) => return self.outcome_of_release(owned, next, &reply?),
                    Err(refused) => was_sent = refused.was_sent,
                }
            }
            let request = match next {
                Some((next, ttl)) => commands::hand_over(owned, next, ttl),
                None => commands::release(owned),
            };
            // Box this fallback to keep the enclosing future small. Most releases use the queue
            // script and have returned above.
            let result = Box::pin(self.run_plain(owned.key, owned.timeout, &request)).await;
            self.outcome_of_release(owned, next, &Reply::after(was_sent, result)?)
        }
    }

    pub(super) fn outcome_of_release(
        &self,
        owned: Owned<'_>,
        next: Option<(&OwnerToken, Duration)>,
        reply: &Reply,
    ) -> Result<Release, StoreError> {
        let release = match reply.released()? {
            // A resent release finds our token gone if the first send succeeded but its reply was
            // lost. Report success instead of a lost lock. The second arm does the same for a
            // handover through the queue. The non-queue handover script detects a resend by itself,
            // because it finds `next`'s token in the key.
            Release::Missing | Release::NotOwned if reply.was_repeated && next.is_none() => Release::Released,
            Release::Missing | Release::NotOwned if reply.was_repeated && owned.pass_on.is_some() => {
                Release::PassedOn
            }
            release => release,
        };
        // Other processes wait for this key. Mark it as contended, so that this process's next
        // attempt joins the queue. A plain `SET NX` could jump the queue while the lock is briefly
        // free.
        if release == Release::PassedOn {
            self.queue.note_contention(owned.key);
        }
        if release.has_ended_lock() {
            self.router.ended(owned, next.filter(|(next, _)| next.is_finished()));
        }
        Ok(release)
    }
}
