//! Runs work under one key or several: [`Locker::with_lock`] and its variants.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;

use super::Locker;
use crate::error::{AcquireError, LockError};
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::lock::hold::{
    Caller, Effect, HeldLock, HeldLocks, Hold, Locks, MAX_DETACHED, Reference, Scope, Work, WorkKind,
    boxed_work, release_all,
};
use crate::lock::table::AcquireOptions;
use crate::telemetry::Event;

impl Locker {
    /// Acquires the lock, runs `work` and releases the lock.
    ///
    /// Once it has begun, `work` runs to its end even if this call is dropped, so its future must be
    /// `Send + 'static`. Call [`with_lock_scoped`](Self::with_lock_scoped) for work that borrows, is not
    /// `Send`, or must end with its caller.
    ///
    /// **Work that its caller feeds through a channel needs `with_lock_scoped`.** Here, it would take
    /// the end of its caller for the end of its input, and commit a part of it.
    ///
    /// If the lock is lost, `work` is cancelled at its current await point, unless
    /// [`OnLost::Notify`](crate::OnLost::Notify) is set. Work that
    /// [hangs](crate::guide::jobs#work-that-hangs) loses its lock after an hour, unless you choose
    /// another [`max_hold`](crate::LockSettingsBuilder::max_hold). Inside other locked work, `work` is
    /// also cut if that work is cut, as when a `_scoped` call around it is dropped.
    ///
    /// The [`HeldLock`] that `work` is given keeps the lock, even in a task that outlives `work`.
    ///
    /// # Rare cases
    ///
    /// - A lost lock or `max_hold` cancels `work`, but not a child process that `work` started. That
    ///   process would keep running alongside a retry, so use `tokio::process::Command` with
    ///   `kill_on_drop(true)`.
    /// - If you spawn 10,000 calls together, their commands can wait for longer than `command_timeout`,
    ///   and the calls fail. Bound the batch, for example with
    ///   `stream::iter(ids).for_each_concurrent(100, work)` from `futures`.
    /// - If calls are deeply nested, such as eight levels, the compiler can report `overflow evaluating
    ///   the requirement`. Add `#![recursion_limit = "256"]` to your crate.
    /// - A `current_thread` runtime runs only inside `block_on`. If the caller has left, and that runtime
    ///   stands still or another task blocks it, the lock is not renewed. It expires within one TTL, and
    ///   `work` is cut. This does not apply inside a server's locked handler.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Acquire`] if the lock was not acquired, or [`LockError::Lost`] if
    /// `work` was cancelled. If only the release fails, the failure is recorded in logs and
    /// metrics, and the result of `work` is still returned.
    ///
    /// # Cancel safety
    ///
    /// A call that is still waiting for its lock is cancelled. Later, `work` moves to a task with its
    /// span and [every lock that it runs under](crate::guide::guarantees#how-work-ends), and a
    /// [drain](Self::drain) waits for it. Its output is then discarded, and the caller's task-locals are
    /// missing. A `timeout` around this call therefore ends only the caller's wait: limit the work with
    /// `max_hold`.
    pub async fn with_lock<F: Future + Send + 'static>(
        &self,
        key: &LockKey,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<F::Output, LockError> {
        self.admit().await?;
        let call = self.lock_one(key).await?;
        let work = call.work(work).run_to_end();
        call.run(work).await
    }

    /// Like [`with_lock`](Self::with_lock), for work that borrows, is not `Send`, or must end with its
    /// caller.
    ///
    /// # Errors
    ///
    /// Same as [`with_lock`](Self::with_lock).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future [cuts](crate::guide::guarantees#how-work-ends) `work`: the work stops at its
    /// current await point, and every lock that it ran under is left to expire.
    pub async fn with_lock_scoped<F: Future>(
        &self,
        key: &LockKey,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<F::Output, LockError> {
        let call = self.lock_one(key).await?;
        let work = call.work(work);
        call.run(work).await
    }

    /// Like [`with_lock`](Self::with_lock), for several keys, such as both accounts of a transfer.
    ///
    /// Concurrent calls cannot deadlock, whatever the order of their keys. `work` gets the locks in the
    /// order of `keys`, and is cancelled if any of them is lost. `max_wait` applies to the call as a
    /// whole. [`acquire_all`](Self::acquire_all) describes how the keys are acquired.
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
    /// If `keys` is empty, `work` runs without a lock, and without `max_hold`.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Acquire`] with the errors of [`acquire_all`](Self::acquire_all), and is
    /// otherwise like [`with_lock`](Self::with_lock).
    ///
    /// # Cancel safety
    ///
    /// Same as [`with_lock`](Self::with_lock).
    pub async fn with_locks<F: Future + Send + 'static>(
        &self,
        keys: &[LockKey],
        work: impl FnOnce(HeldLocks) -> F,
    ) -> Result<F::Output, LockError> {
        self.admit().await?;
        let call = self.lock_all(keys).await?;
        let work = call.work_under_all(keys, work).run_to_end();
        call.run(work).await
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
        let call = self.lock_all(keys).await?;
        let work = call.work_under_all(keys, work);
        call.run(work).await
    }

    /// Returns a clone of this locker whose `max_wait` is zero, for work that is skipped if its lock is busy.
    ///
    /// ```
    /// # use tower_redis_lock::{Locker, MemoryStore, lock_key};
    /// # async fn sync_stock() -> std::io::Result<u32> { Ok(7) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
    /// match locker.no_wait().with_lock(&lock_key!("stock")?, |_held| sync_stock()).await {
    ///     Err(error) if error.is_busy() => println!("not updated: the lock is busy"),
    ///     items => println!("{} items updated", items??),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// **A busy lock does not mean that the work is done.** The holder can fail, and the lock of a killed
    /// process stays busy for up to one TTL. Skip only work that a later call repeats.
    ///
    /// With [`with_lock`](Self::with_lock), [`with_locks`](Self::with_locks) and their `_scoped` forms, a
    /// skip counts in the metrics as `skipped`, not as contention. `max_wait` does not limit how long
    /// [`run_once`](Self::run_once) waits for another run.
    #[must_use]
    #[doc(alias = "try_with_lock")]
    pub fn no_wait(&self) -> Self {
        // The `max_wait` gauge of this name must not come from the clone.
        self.context.register_metrics();
        let settings = self.settings().clone().with_max_wait(Some(Duration::ZERO));
        let context = LockContext { settings, skips: true, ..LockContext::clone(&self.context) };
        Self { context: Arc::new(context), owner: self.owner.clone() }
    }

    fn call_options(&self) -> AcquireOptions {
        match self.settings().max_wait() {
            Duration::ZERO if self.context.skips => self.context.skipping(Duration::ZERO),
            max_wait => self.context.options(max_wait),
        }
    }

    /// Refuses a call whose work could outlive its caller, if too much such work is running.
    pub(crate) async fn admit(&self) -> Result<(), AcquireError> {
        if !self.context.is_overloaded() {
            return Ok(());
        }
        self.metrics().log().refused(Event::TooManyCalls, &format_args!("the limit is {MAX_DETACHED}"));
        // Yield, so that a caller that retries in a loop does not block that work.
        yield_now().await;
        Err(AcquireError::Overloaded)
    }

    async fn lock_one(&self, key: &LockKey) -> Result<Call<'_>, AcquireError> {
        let caller = Caller::current();
        let locks = Locks::from([self.run_call(key, self.call_options()).await?.into_reference()]);
        Ok(Call { locker: self, locks, caller })
    }

    async fn lock_all(&self, keys: &[LockKey]) -> Result<Call<'_>, AcquireError> {
        let caller = Caller::current();
        let locks = self.run_call_of_all(keys, self.call_options()).await?;
        Ok(Call { locker: self, locks, caller })
    }

    /// Starts the default limit of newly acquired locks, and returns the scope of their work.
    pub(crate) fn begin_work<'a>(
        &self,
        holds: impl Iterator<Item = &'a Arc<Hold>> + Clone,
        kind: WorkKind,
        caller: Caller,
    ) -> Arc<Scope> {
        holds.clone().for_each(|hold| hold.begin_limit(kind));
        Arc::new(Scope::new(&self.context, holds, caller))
    }
}

/// A call that has acquired its locks.
struct Call<'a> {
    locker: &'a Locker,
    locks: Locks,
    caller: Caller,
}

impl Call<'_> {
    fn work<F: Future>(&self, work: impl FnOnce(HeldLock) -> F) -> Work<Pin<Box<F>>> {
        self.start(|| work(HeldLock::keeping(self.locks[0].hold())))
    }

    fn work_under_all<F: Future>(
        &self,
        keys: &[LockKey],
        work: impl FnOnce(HeldLocks) -> F,
    ) -> Work<Pin<Box<F>>> {
        let in_order = keys.iter().filter_map(|key| self.locker.lock_of(key, &self.locks));
        self.start(|| work(in_order.map(|held| HeldLock::keeping(held.hold())).collect()))
    }

    fn start<F: Future>(&self, work: impl FnOnce() -> F) -> Work<Pin<Box<F>>> {
        let scope =
            self.locker.begin_work(self.locks.iter().map(Reference::hold), WorkKind::Call, self.caller);
        Work::new(scope, Effect::MayWrite, boxed_work(work))
    }

    async fn run<F: Future + Unpin>(self, work: Work<F>) -> Result<F::Output, LockError> {
        let output = work.await?;
        release_all(self.locks).await;
        Ok(output)
    }
}
