//! Runs work under several keys: [`Locker::with_locks`].

use super::Locker;
use super::with_lock::run;
use crate::error::LockError;
use crate::key::LockKey;
use crate::lock::work::{HeldLocks, Locks, WorkKind};

impl Locker {
    /// Like [`with_lock`](Self::with_lock), for several keys, such as both accounts of a transfer.
    ///
    /// Concurrent calls cannot deadlock, whatever the order of their keys. `work` gets the locks in the
    /// order of `keys`, and is cancelled if any of them is lost. `max_wait` applies to the call as a
    /// whole.
    ///
    /// ```
    /// use tower_redis_lock::{HeldLocks, LockError, Locker, MemoryStore, lock_key};
    ///
    /// async fn transfer(locks: HeldLocks) -> Result<(), LockError> {
    ///     let fences = [locks[0].fencing_token().await?, locks[1].fencing_token().await?];
    ///     move_money(fences).await; // in one transaction
    ///     Ok(())
    /// }
    ///
    /// # async fn move_money(fences: [u64; 2]) {}
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "bank:prod:")?;
    /// let keys = [lock_key!("account", 7)?, lock_key!("account", 3)?];
    /// locker.with_locks(&keys, transfer).await??;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A duplicate key is locked once, but `work` gets a handle for each entry. If `keys` is empty, `work` runs
    /// without a lock, and without `max_hold`.
    ///
    /// Each key costs as much as a separate lock, so protect a large batch with one key, and limit how
    /// many keys a client can request.
    ///
    /// # Under another lock
    ///
    /// You can call this under another lock, such as that of a [`LockLayer`](crate::LockLayer). Nest
    /// the kinds of keys in the same order everywhere, and take all keys of one kind in one call.
    /// Otherwise two requests can deadlock until `max_wait` elapses. Write nothing before the inner
    /// call, because it can be refused. The guide has [the rules and a recipe](crate::guide::keys#nested-locks).
    ///
    /// # How the keys are acquired
    ///
    /// The call sorts its keys by their bytes, whatever their order in `keys`. It keeps the locks that it
    /// already has while waiting for the next one. If any lock cannot be acquired, the others are
    /// released. Free keys are acquired even if `max_wait` is zero.
    /// `max_hold` starts when the call has all its locks.
    ///
    /// Free keys take one round trip for each 128, if the call can still wait for 100 ms and has no semaphore
    /// key. For that, the call tries its keys together, and releases those after the first busy one. A call or
    /// route that does not wait can therefore find such a key busy for a few round trips, or for one
    /// `command_timeout` if the master of that key or of an earlier one stops answering. The call waits for all
    /// replies, so its refusal can take that long too, even with a shorter `max_wait`. For 5 s after a store
    /// error, keys are acquired one by one.
    ///
    /// [Semaphore keys](LockKey::at_most) are acquired last, in alphabetical order. For a limit per tenant and a
    /// common limit, [nest two locks](crate::guide::recipes#semaphores) instead.
    ///
    /// A permit that the call locks together with an ordinary key
    /// [ends like that key](crate::guide::guarantees#cancellation-and-timeouts). If the permit is only a
    /// limit, lock it in a call of its own, inside the call for the ordinary key.
    ///
    /// The keys may include several [places](LockKey::places) (permits) of one semaphore. The call
    /// then waits for those places concurrently. Only one multi-place call per semaphore waits at
    /// a time, even if the calls need different places.
    ///
    /// A multi-place call is normally served in arrival order. Later requests can overtake it in
    /// two cases: over 64 places are in use, or several places become free together while earlier
    /// requests are waiting.
    ///
    /// Avoid mixing multi-place calls with code that acquires places one by one. The two can
    /// deadlock until `max_wait` has passed.
    ///
    /// # Errors
    ///
    /// Same as [`with_lock`](Self::with_lock). On contention, [`Holder::key`](crate::Holder::key) identifies
    /// the busy key. The error is [`AcquireError::Store`](crate::AcquireError::Store) if one lock was lost while
    /// the call waited for another, or if there are too many keys to try within `max_wait` plus one
    /// `command_timeout`.
    ///
    /// # Cancel safety
    ///
    /// Same as [`with_lock`](Self::with_lock).
    #[doc(alias = "acquire_all")]
    pub async fn with_locks<F: Future + Send + 'static>(
        &self,
        keys: &[LockKey],
        work: impl FnOnce(HeldLocks) -> F,
    ) -> Result<F::Output, LockError> {
        self.admit().await?;
        let locks = self.run_call_of_all(keys, self.call_options(), &[]).await?;
        let work = self.start(WorkKind::Call, &locks, || work(self.in_order(keys, &locks))).run_to_end();
        run(locks, work).await
    }

    /// Like [`with_locks`](Self::with_locks), for work that borrows, is not `Send`, or must end with its
    /// caller.
    ///
    /// # Errors
    ///
    /// Same as [`with_locks`](Self::with_locks).
    ///
    /// # Cancel safety
    ///
    /// Same as [`with_lock_scoped`](Self::with_lock_scoped).
    pub async fn with_locks_scoped<F: Future>(
        &self,
        keys: &[LockKey],
        work: impl FnOnce(HeldLocks) -> F,
    ) -> Result<F::Output, LockError> {
        let locks = self.run_call_of_all(keys, self.call_options(), &[]).await?;
        let work = self.start(WorkKind::ScopedCall, &locks, || work(self.in_order(keys, &locks)));
        run(locks, work).await
    }

    fn in_order(&self, keys: &[LockKey], locks: &Locks) -> HeldLocks {
        let listed: Vec<_> = keys.iter().filter_map(|key| self.lock_of(key, locks)).collect();
        HeldLocks::keeping(&listed, &[])
    }
}
