//! [`Reference`]: what a guard, a call or a request owns of its lock.

use std::sync::Arc;

use futures_util::future::join_all;
use smallvec::SmallVec;

use super::Hold;
use super::held_lock::{HeldLock, Keeper};
use crate::error::LockError;

/// Locks that were acquired together. A single lock is stored inline, without allocating.
pub(crate) type Locks = SmallVec<Reference, 1>;

/// One counted reference, which keeps its lock held until it is released or dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reference {
    held: HeldLock,
}

impl Reference {
    /// Takes ownership of a reference that `hold` has already counted.
    pub(super) fn new(hold: Arc<Hold>) -> Self {
        let mut held = HeldLock::new(hold);
        held.keeper = Some(Keeper::Owner);
        Self { held }
    }

    /// Adds another owner to a lock. Returns `None` if its release has begun.
    pub(crate) fn sharing(hold: &Arc<Hold>) -> Option<Self> {
        hold.try_add_reference(Keeper::Owner).then(|| Self::new(Arc::clone(hold)))
    }

    /// Returns a handle whose clones only watch.
    pub(crate) fn held(&self) -> &HeldLock {
        &self.held
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        self.held.hold()
    }

    /// Drops this reference and, if it was the last one, starts releasing the lock without waiting
    /// for the reply. The release runs in a task on the current runtime, so it uses the same store
    /// connection as requests do, not the background task's connection.
    pub(crate) fn start_release(mut self) {
        self.held.keeper = None;
        self.hold().start_release();
    }

    /// Drops this reference and, if it was the last one, releases the lock and waits for the reply.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store `self` twice in a request's future")]
    pub(crate) fn release(mut self) -> impl Future<Output = Result<(), LockError>> {
        async move {
            self.held.keeper = None;
            self.hold().release().await
        }
    }
}

/// Releases the locks of work that has ended. A failure does not fail that work: the lock counts and
/// logs it, and the background task retries.
#[expect(clippy::manual_async_fn, reason = "an async fn would store `locks` twice in a request's future")]
pub(crate) fn release_all(mut locks: Locks) -> impl Future<Output = ()> {
    async move {
        if locks.len() > 1 {
            Box::pin(join_all(locks.into_iter().map(Reference::release))).await;
        } else if let Some(lock) = locks.pop() {
            let _ = lock.release().await;
        }
    }
}
