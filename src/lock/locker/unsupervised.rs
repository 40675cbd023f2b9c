//! The one way to get a guard: [`Locker::acquire_unsupervised`].

use super::Locker;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::work::LockGuard;

impl Locker {
    /// Returns a guard, and **does not look after the work that you do under it:** for ordinary work, call
    /// [`with_lock`](Self::with_lock), or [`spawn_with_lock`](Self::spawn_with_lock) for work in a task.
    ///
    /// A guard serves tests, and locks that are stored in a struct. Its work continues after the lock is
    /// lost, a cancelled function frees the key in the middle of a write, and a program that exits right
    /// after dropping the guard leaves the key busy for a TTL. A guard has no default `max_hold`.
    ///
    /// The call waits for the lock as `with_lock` does. To hold several guards, acquire them in sorted
    /// order and without duplicates, or two callers can block each other. Several permits of a semaphore
    /// need [`with_locks`](Self::with_locks).
    ///
    /// # Errors
    ///
    /// Returns the [`AcquireError`] that `with_lock` would return, but never `Overloaded`.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time. If the store has already granted the lock, the lock
    /// is released in the background.
    pub async fn acquire_unsupervised(&self, key: &LockKey) -> Result<LockGuard, AcquireError> {
        self.run_call(key, self.waiting(self.settings().max_wait())).await.map(LockGuard::new)
    }
}
