//! Helpers for the contract tests: a contender for a lock, and a way to cancel a future after a
//! given number of polls.

use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::Duration;

use tokio::time::sleep;

use crate::clock::Clock;
use crate::key::LockKey;
use crate::store::{
    Acquire, Attempt, Fence, Holder, LockStore, Owned, OwnerToken, Release, Renewal, StoreError,
    StoreErrorKind, Unanswered,
};

/// A TTL that is longer than any test runs, for locks that must not expire.
pub(super) const LONG_TTL: Duration = Duration::from_mins(1);
/// A TTL that is short enough for a test to wait until the lock expires.
pub(super) const SHORT_TTL: Duration = Duration::from_millis(300);
/// Timeout for each operation, so that a test cannot hang.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The clock drift allowed between the store and the test over a period of [`SHORT_TTL`].
pub(super) const MAX_CLOCK_DRIFT: Duration = Duration::from_millis(20);

/// One contender in a test: a token, the key that it tries to lock, and the store.
pub(super) struct Claim<'a, S> {
    pub(super) store: &'a S,
    pub(super) key: LockKey,
    pub(super) token: OwnerToken,
    pub(super) unanswered: Unanswered,
}

impl<'a, S: LockStore> Claim<'a, S> {
    pub(super) fn on(store: &'a S, clause: &str) -> Self {
        let token = OwnerToken::random();
        let key = key(&[b"contract:", clause.as_bytes(), b":", token.as_str().as_bytes()]);
        Self { store, key, token, unanswered: Unanswered::new() }
    }

    /// A second contender for the same key, with a new token.
    pub(super) fn rival(&self) -> Self {
        Self {
            store: self.store,
            key: self.key.clone(),
            token: OwnerToken::random(),
            unanswered: Unanswered::new(),
        }
    }

    pub(super) fn attempt(&self, ttl: Duration) -> Attempt<'_> {
        Attempt::new(&self.key, &self.token, ttl, STEP_TIMEOUT, &self.unanswered)
    }

    pub(super) fn owned(&self) -> Owned<'_> {
        Owned::new(&self.key, &self.token, STEP_TIMEOUT)
    }

    pub(super) async fn acquire(&self, ttl: Duration) -> Acquire {
        done("acquire", self.store.acquire(self.attempt(ttl)).await)
    }

    pub(super) async fn lock(&self, ttl: Duration) {
        let acquired = self.acquire(ttl).await;
        assert_eq!(acquired, Acquire::Acquired, "{:?} was not free", self.key);
    }

    /// Tries to acquire the lock, asserts that it is already held, and returns the holder's
    /// remaining TTL.
    pub(super) async fn refused(&self) -> Duration {
        match self.acquire(LONG_TTL).await {
            Acquire::Held(holder) if holder.remaining().is_some() => holder.remaining().unwrap_or_default(),
            other => panic!("expected the remaining time of {:?}, got {other:?}", self.key),
        }
    }

    /// Tries to acquire the lock with another token, asserts that it is already held, and returns
    /// the holder's token as reported by the store.
    pub(super) async fn reported_holder(&self) -> Option<OwnerToken> {
        match self.rival().acquire(LONG_TTL).await {
            Acquire::Held(holder) => holder.token().cloned(),
            other => panic!("expected the holder of {:?}, got {other:?}", self.key),
        }
    }

    pub(super) async fn renew(&self, ttl: Duration) -> Renewal {
        done("renew", self.store.renew(self.owned(), ttl).await)
    }

    pub(super) async fn release(&self) -> Release {
        done("release", self.store.release(self.owned()).await)
    }

    pub(super) async fn hand_over(&self, next: &Self, ttl: Duration) -> Release {
        done("hand_over", self.store.hand_over(self.owned(), &next.token, ttl).await)
    }

    pub(super) async fn fence(&self) -> Fence {
        done("fence", self.store.fence(self.owned()).await)
    }

    pub(super) async fn number(&self) -> u64 {
        match self.fence().await {
            Fence::Minted(number) => number,
            other => panic!("the holder of {:?} got no fencing token: {other:?}", self.key),
        }
    }

    pub(super) async fn holder(&self) -> Option<Holder> {
        done("holder", self.store.holder(&self.key, STEP_TIMEOUT).await)
    }

    pub(super) async fn clean_up(&self) -> Release {
        done("clean_up", self.store.clean_up(self.owned(), &self.unanswered).await)
    }

    /// Cleans up after an acquire whose outcome is unknown, and asserts that the lock ends up free.
    pub(super) async fn clean_up_unknown(&self) {
        match self.store.clean_up(self.owned(), &self.unanswered).await {
            Ok(Release::Released | Release::Missing) => {}
            Ok(Release::NotOwned | Release::PassedOn) => panic!("{:?} is held by another token", self.key),
            // The store lost its connection, so it cannot guarantee that the release runs after the
            // acquire. Give a delayed acquire time to arrive, then release the lock.
            Err(error) if error.kind() == StoreErrorKind::Connect => {
                sleep(SHORT_TTL).await;
                self.release().await;
            }
            Err(error) => panic!("a clean-up may fail with `connect` only, not with: {error}"),
        }
        for _ in 0..2 {
            let next = self.rival();
            next.lock(LONG_TTL).await;
            assert_eq!(next.release().await, Release::Released);
        }
    }

    /// Waits until the lock is free, and acquires it.
    pub(super) async fn lock_when_free(&self) {
        let clock = Clock::system();
        let start = clock.now();
        while self.acquire(LONG_TTL).await != Acquire::Acquired {
            assert!(clock.now().since(start) < STEP_TIMEOUT, "{:?} did not expire", self.key);
            sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(super) fn key(parts: &[&[u8]]) -> LockKey {
    LockKey::without_escaping(parts.concat()).unwrap_or_else(|error| panic!("{error}"))
}

pub(super) fn done<T>(operation: &str, result: Result<T, StoreError>) -> T {
    result.unwrap_or_else(|error| panic!("{operation} failed: {error}"))
}

/// Polls the future at most `polls` times, then drops it. `None` if it did not complete.
pub(super) async fn drop_after<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut count = 0;
    let limit = poll_fn(|_| {
        count += 1;
        if count < polls { Poll::Pending } else { Poll::Ready(()) }
    });
    tokio::select! { biased; output = future => Some(output), () = limit => None }
}
