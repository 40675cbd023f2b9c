//! [`LockGuard`], which owns a held lock and releases it when dropped.

use std::fmt;

use super::held_lock::HeldLock;
use super::hold::Reference;
use super::scope::before_drop_of;
use crate::error::LockError;

/// Holds a lock until it is released or dropped. Returned by
/// [`Locker::acquire_unsupervised`](crate::Locker::acquire_unsupervised).
///
/// [`release`](Self::release) waits for the store's reply and returns the result. Dropping the
/// guard releases the lock in the background instead, and works on any thread, even outside a
/// runtime. If the process exits first, the lock stays until it expires, so call `release` or
/// [`Locker::drain`](crate::Locker::drain).
///
/// **A guard knows nothing of your work.** It does not stop the work if the lock is lost, and a cancelled
/// function releases its guard even in the middle of a write. Use
/// [`Locker::with_lock`](crate::Locker::with_lock), or run the work with [`HeldLock::run`].
///
/// Like tokio's `OwnedMutexGuard`, a guard belongs to no task. Other locked work does not keep it, and its
/// `max_hold` changes no limit of other work. If work that is [cut](crate::guide::guarantees#how-work-ends)
/// drops a guard, the lock is left to expire. To share a guard, move it, or put it in an `Arc`.
#[must_use = "the lock is released when the guard is dropped: assign it to `_guard`, not to `_`"]
pub struct LockGuard(HeldLock);

impl LockGuard {
    pub(crate) fn new(lock: Reference) -> Self {
        Self(HeldLock::owning(lock))
    }

    /// Returns a handle to the lock, for use by the code that the lock protects. A clone of this
    /// handle does not keep the lock.
    pub fn held(&self) -> &HeldLock {
        &self.0
    }

    /// Releases the lock and waits up to one `command_timeout` for the store's reply. If the store
    /// rejects a direct handover to a waiting request, a plain release follows, which can take a
    /// second `command_timeout`.
    ///
    /// This frees the lock even if the work of [`HeldLock::run`] is still running, or was dropped. Only a
    /// call inside that work keeps the lock until it ends. If a loss stopped the work of `run`, the lock is
    /// [left to expire](crate::guide::guarantees#how-work-ends).
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if the lock had already been lost. Returns [`LockError::Store`]
    /// if the store did not confirm the release, which is then retried in the background. Your work
    /// has already completed by then, so do not report it as failed.
    ///
    /// A loss can go undetected if the connection breaks and the release is resent. If the second
    /// release finds the lock missing, it assumes that the first one succeeded.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    pub async fn release(mut self) -> Result<(), LockError> {
        let mut lock = self.0.lock.take();
        lock.hold().free_on_purpose();
        before_drop_of(&mut lock);
        lock.release().await
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockGuard").field(self.held()).finish()
    }
}
