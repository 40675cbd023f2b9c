//! The work's view of a held lock: [`HeldLock`].

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use super::hold::{Hold, LossSignal, Reference};
use super::scope::before_drop_of;
use crate::error::{LockError, LostReason};
use crate::key::LockKey;
use crate::lock::settings::LockSettings;

/// A held lock, as a handler, a job or the work of [`with_lock`](crate::Locker::with_lock) sees it.
///
/// **The handle that work is given keeps its lock.** If the work moves it, or a clone, into a task or a
/// thread, the lock stays held until the last of them is dropped, for at most
/// [`max_hold`](crate::LockSettingsBuilder::max_hold). The response or the call does not wait for that.
/// This also applies to the handle in a request's extensions, and to [`HeldLocks`](crate::HeldLocks).
/// For a handle that keeps nothing, call [`watch`](Self::watch).
///
/// The handles of a guard, a leader and a cache fill only watch, and so do those in a response's
/// extensions.
///
/// A task with a handle keeps running even if the lock is lost, unless it passes its work to
/// [`run`](Self::run). [`serve_until`](crate::Locker::serve_until) waits for such a task.
///
/// For a task that feeds the response, call [`HeldLocks::stream`](crate::HeldLocks::stream). In a WebSocket,
/// [lock for each message](crate::guide::streams#websockets). A socket that keeps a handle needs pings and
/// its own `max_hold`, or a silent client blocks the key, and a healthy one loses its lock after 5 minutes.
pub struct HeldLock {
    pub(super) lock: Reference,
    /// Whether a clone of this handle gets a counted reference, and so keeps the lock.
    are_clones_kept: bool,
}

impl Clone for HeldLock {
    fn clone(&self) -> Self {
        if self.are_clones_kept { Self::keeping(self.hold()) } else { self.watch() }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if self.lock.is_counted() {
            before_drop_of(&mut self.lock);
        }
    }
}

impl HeldLock {
    /// Returns a handle that owns `lock`, and whose clones only watch.
    pub(super) fn owning(lock: Reference) -> Self {
        Self { lock, are_clones_kept: false }
    }

    /// Returns a handle that only watches.
    pub(crate) fn watching(hold: &Arc<Hold>) -> Self {
        Self::owning(Reference::uncounted(hold))
    }

    /// Returns a handle that keeps the lock, as do its clones.
    pub(crate) fn keeping(hold: &Arc<Hold>) -> Self {
        Self { lock: Reference::of_handle(hold), are_clones_kept: true }
    }

    /// Returns a handle that does not keep the lock itself, but whose clones do. A scheduled job's
    /// `Run` has such a handle: a task that only awaits the shutdown through its `Run` must not
    /// block the job's retries, but one that clones the `HeldLock` wants to keep the lock.
    pub(crate) fn lending(hold: &Arc<Hold>) -> Self {
        Self { lock: Reference::uncounted(hold), are_clones_kept: true }
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        self.lock.hold()
    }

    pub(crate) fn settings(&self) -> &LockSettings {
        &self.hold().context().settings
    }

    /// The locked key, including the locker's prefix. This key therefore does not equal the one that
    /// you built, and names the same lock only for a locker with the same prefix. Do not build a key
    /// from its text: see [Passing a key on](LockKey#passing-a-key-on).
    pub fn key(&self) -> &LockKey {
        self.hold().key()
    }

    /// Whether the lock is held now, according to the store's last reply and the local clock.
    pub fn is_held(&self) -> bool {
        self.hold().is_held()
    }

    /// Why the lock was lost, if a loss was
    /// [noticed](crate::guide::guarantees#when-a-loss-is-noticed) before the release. `None` does
    /// not prove that the lock was held throughout.
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.hold().lost_reason()
    }

    /// How long the lock stays held without another renewal. Zero if it is not held.
    pub fn remaining(&self) -> Duration {
        self.hold().remaining()
    }

    /// Resolves when the lock is lost. Never resolves if the lock is released first.
    ///
    /// A task that only waits for this needs a handle from [`watch`](Self::watch), or it keeps the lock.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: you can drop the future and call `lost` again without missing a
    /// loss.
    pub async fn lost(&self) -> LostReason {
        let mut loss = LossSignal::of([self.hold()]);
        poll_fn(|cx| loss.poll(cx)).await
    }

    /// Returns a handle that does not keep the lock. Its clones do not either. Use it for a handle that
    /// outlives the work: one that the work stores or returns, or gives to a task that awaits
    /// [`lost`](Self::lost). Stop such a task when the work ends, because `lost` never resolves after a
    /// release:
    ///
    /// ```
    /// use tokio::task::JoinSet;
    /// use tower_redis_lock::HeldLock;
    ///
    /// async fn work(held: HeldLock) {
    ///     let (watched, mut tasks) = (held.watch(), JoinSet::new()); // aborts its tasks when it is dropped
    ///     tasks.spawn(async move { eprintln!("lock lost: {}", watched.lost().await) });
    ///     export().await;
    /// }
    /// # async fn export() {}
    /// ```
    #[must_use]
    pub fn watch(&self) -> Self {
        Self::watching(self.hold())
    }

    /// Returns a fencing token: a number greater than any issued to this lock's earlier holders.
    /// The number fits in an `i64` or an SQL `BIGINT` column.
    ///
    /// Write the number to the protected row before reading the row, and make each later write
    /// conditional on the row still containing that number. A holder that was paused past its TTL
    /// then cannot write once the next holder has stored a newer number. The
    /// [guide](crate::guide::guarantees#fencing-tokens) has the SQL statements.
    ///
    /// With Redis, the number is the server's time in microseconds. The number can decrease if that
    /// clock is set back, if two masters grant locks, or if a failover promotes a host whose clock
    /// lags. With a lag of 30 s, the database can refuse new holders' writes for up to 30 s.
    ///
    /// While a cluster slot migrates, its locks work, but this call can fail. Retry it.
    ///
    /// The first call costs one round trip; later calls return the same number while the lock is
    /// held. Save the number if you will need it after the lock is lost.
    ///
    /// Transient store errors are retried with backoff, by default for up to 1 s. The limit is
    /// `max(max_wait, 2 * command_timeout)`, capped at the TTL. Retries stop early if the lock is
    /// no longer held or the store is known to be down.
    ///
    /// # Errors
    ///
    /// [`LockError::Lost`] if the lock is no longer held,
    /// [`LockError::Store`] if the store cannot be used.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, although cancelling it may leave a gap in the token sequence.
    pub async fn fencing_token(&self) -> Result<u64, LockError> {
        self.hold().fencing_token().await
    }

    /// Keeps the lock held for at least `duration` (up to 400 days) from the time of acquisition,
    /// even if the request ends earlier. Call this after the work has succeeded. If the work took
    /// longer than `duration`, the lock is released as usual.
    ///
    /// **A duplicate request waits, and runs if the period ends within its `max_wait`,** 1 s by
    /// default. To answer 409 for the whole period, set the layer's
    /// [`max_wait`](crate::LockLayer::max_wait) to zero, as the
    /// [cooldown recipe](crate::guide::recipes#cooldowns) does.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::HeldLock;
    ///
    /// # async fn rebuild_index() -> Result<(), String> { Ok(()) }
    /// async fn rebuild(lock: HeldLock) -> Result<(), String> {
    ///     rebuild_index().await?;
    ///     lock.hold_at_least(Duration::from_mins(1)); // at most one rebuild a minute
    ///     Ok(())
    /// }
    /// # drop(rebuild);
    /// ```
    ///
    /// The period is stored in Redis when the lock is released. If the process crashes before the
    /// release, the key lasts only for its TTL.
    ///
    /// [`Locker::force_release`](crate::Locker::force_release) ends the period early. Calling
    /// `hold_at_least` on a released lock has no effect, and logs an error.
    pub fn hold_at_least(&self, duration: Duration) {
        self.hold().hold_at_least(duration);
    }
}

impl fmt::Debug for HeldLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HeldLock").field(self.hold()).finish()
    }
}
