//! Implements [`LockStore`]: sends each operation as a command, or passes it to the module that does.
//!
//! The first attempt is a plain `SET NX`, which costs Redis 3 µs, while a script costs 12 µs. Locks
//! are not batched: one script for many locks would save Redis little work, and would delay
//! requests under low load.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;

use super::RedisStore;
use crate::key::{LockKey, companion_key};
use crate::store::redis::cleanup::clean_up;
use crate::store::redis::queue::release_args;
use crate::store::redis::watch::RedisWatch;
use crate::store::redis::{commands, diagnosis};
use crate::store::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, Holder, LockStore, OpenedWatch, Owned,
    OwnerToken, Release, Renewal, ServerMonitor, StoreError, Unanswered,
};

impl LockStore for RedisStore {
    fn acquire(&self, attempt: Attempt<'_>) -> impl Future<Output = Result<Acquire, StoreError>> + Send {
        if self.verdict.has_passed() {
            Either::Left(self.acquire_key(attempt))
        } else {
            // Boxed, so that this rare path does not enlarge the future of every attempt.
            Either::Right(Box::pin(self.acquire_unjudged(attempt)))
        }
    }

    fn acquire_place(
        &self,
        attempt: Attempt<'_>,
    ) -> impl Future<Output = Result<AcquirePlace, StoreError>> + Send {
        if self.verdict.has_passed() {
            Either::Left(self.acquire_any_place(attempt))
        } else {
            Either::Right(Box::pin(self.acquire_place_unjudged(attempt)))
        }
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.router.run(owned.key, owned.timeout, &commands::renew(owned, ttl)).await?.renewed()
    }

    fn release(&self, owned: Owned<'_>) -> impl Future<Output = Result<Release, StoreError>> + Send {
        if owned.is_any_place {
            // Boxed, so that this rare path does not enlarge the future of every release.
            Either::Left(Box::pin(self.release_places(owned)))
        } else {
            Either::Right(self.release_or_hand_over(owned, None))
        }
    }

    fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> impl Future<Output = Result<Release, StoreError>> + Send {
        self.release_or_hand_over(owned, Some((next, ttl)))
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        let key = owned.key.as_bytes();
        let counter = companion_key(commands::FENCE_PREFIX, key);
        let keys = [key, &counter];
        self.router.run(owned.key, owned.timeout, &commands::fence(owned.token, &keys)).await?.fenced()
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        let release = match self.queue.pass_on(owned) {
            _ if owned.is_any_place => self.clean_up_places(owned, unanswered).await?,
            Some(pass_on) => {
                let args = release_args(owned, pass_on, None);
                clean_up(
                    &commands::release_queued(owned.key, &args),
                    owned.timeout,
                    unanswered,
                    self.release(owned),
                )
                .await?
            }
            None => {
                clean_up(&commands::release(owned), owned.timeout, unanswered, self.release(owned)).await?
            }
        };
        if release.has_ended_lock() {
            self.router.ended(owned, None);
        }
        Ok(release)
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.router.run(key, timeout, &commands::holder(key)).await?.holder()
    }

    async fn open_watch(&self, changes: ChangeSink) -> OpenedWatch {
        Ok(RedisWatch::open(&self.router, &changes, self.warned.has(diagnosis::WATCH))
            .map(|watch| Arc::new(watch) as _))
    }

    async fn check(&self, check: Check<'_>) -> Result<(), StoreError> {
        let diagnosis = self.examine(check, |judged| self.verdict.record(judged)).await;
        diagnosis.findings.iter().for_each(|finding| self.warned.log(finding));
        diagnosis.error.map_or(Ok(()), Err)
    }

    // Also without the queue, the store tells waiters not to watch, and clears a semaphore with one script.
    fn has_queue(&self) -> bool {
        true
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        let changes = self.router.connector().replacements().subscribe();
        Some(ServerMonitor {
            server: Arc::new(self.router.clone()),
            changes,
            seen: 0,
            is_queue_off: self.queue.is_off(),
        })
    }

    fn reconnects(&self) -> u64 {
        self.router.reconnects()
    }

    fn isolated(&self) -> Self {
        Self { router: self.router.isolated(Clone::clone), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The acquire and release futures are boxed for every request, so they should fit into glibc's
    /// fast per-thread allocation cache. Its limit is 1032 bytes, and recording metrics adds 88
    /// bytes to each future, which leaves 944.
    #[test]
    #[ignore = "the size depends on the compiler and the dependencies: ./tests/run.sh timing"]
    fn acquire_and_release_futures_are_at_most_944_bytes() {
        let store = RedisStore::new("redis://127.0.0.1/").expect("valid");
        let (key, token) = (LockKey::new("k").expect("valid"), OwnerToken::random());
        let (owned, unanswered) = (Owned::new(&key, &token, Duration::ZERO), Unanswered::new());
        let attempt = Attempt::new(&key, &token, Duration::ZERO, Duration::ZERO, &unanswered);
        let sizes = [size_of_val(&store.acquire(attempt)), size_of_val(&store.release(owned))];
        assert!(sizes.iter().all(|size| *size <= 944), "{sizes:?}");
    }
}
