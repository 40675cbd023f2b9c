//! Runs work under one key: [`Locker::with_lock`] and its variants.

use std::pin::Pin;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::Locker;
use crate::error::LockError;
use crate::key::LockKey;
use crate::lock::engine::AcquireOptions;
use crate::lock::work::{HeldLock, Locks, Reference, Work, WorkKind, boxed_work};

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
    /// # Timeouts
    ///
    /// A `timeout` inside `work` can drop a write that is in flight, and the lock is then released too early.
    /// Put the step into [`HeldLock::run`], which keeps the key busy for a TTL if it is dropped:
    ///
    /// ```
    /// use std::time::Duration;
    /// use tokio::time::timeout;
    /// use tower::BoxError;
    /// use tower_redis_lock::HeldLock;
    ///
    /// async fn work(held: HeldLock) -> Result<(), BoxError> {
    ///     Ok(timeout(Duration::from_secs(10), held.run(book())).await???)
    /// }
    ///
    /// // Your code:
    /// async fn book() -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// A `timeout` around this call ends only the caller's wait. Inside other locked work, `work` then gets
    /// one TTL, and at least 30 s, unless you choose a `max_hold` or `OnLost::Notify`. It runs alongside its
    /// caller's next step, under the same outer lock, as a spawned task would. **After such a timeout, do not
    /// touch what the outer lock protects.**
    ///
    /// # Waiting
    ///
    /// The call waits for up to `max_wait`. After a Redis
    /// [restart or failover](crate::guide::operations#restarts-and-failovers), new work is held back for 0.5 s.
    ///
    /// While the store is known to be down, a new call fails immediately, so back off before retrying. An
    /// outage is normally known after a second of failures, or after a few seconds if all calls wait
    /// behind one hung release. To wait for a lock indefinitely, use
    /// [`run_as_leader`](Self::run_as_leader).
    ///
    /// # Order of arrival
    ///
    /// Waiters are normally served in order of arrival, but some clients do not queue: hand-written
    /// locks, other stores, and callers whose `max_wait` is zero. To avoid starving these clients, a
    /// contended lock is left free for about 5 ms every 0.5 s, or for 25 ms without the queue. Any request can acquire it during that
    /// gap.
    ///
    /// A later request can also run first in these cases:
    ///
    /// - Handlers take less than 10 ms, or several semaphore permits become free together.
    /// - The earlier request's process does not run when its turn comes, or no longer polls that request.
    /// - The requests are waiting for a cache fill.
    /// - Redis loses or refuses the [queue](crate::guide::operations#what-is-stored), or more than 64
    ///   processes wait.
    /// - Redis, the network or a process is [slow or overloaded](crate::guide::operations#load-and-overload).
    ///   Tens of milliseconds of jitter can be enough. The order returns within seconds after that has ended.
    /// - The store is one [without a queue](crate::RedisStore::without_queue).
    ///
    /// None of these cases lets two holders overlap. If the order matters, enforce it in the database.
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
    /// - If a waiting call is no longer polled, any lock that it acquired is released after 1 s plus at most
    ///   one `command_timeout`. When polling resumes, the call continues at its position among the waiters.
    ///   The fourth time, it fails with a timeout.
    /// - A `current_thread` runtime runs only inside `block_on`. If the caller has left, or the work is that
    ///   of `spawn_with_lock`, the lock is not renewed while that runtime is not polled, or while another task
    ///   blocks it. The lock then expires within one TTL, and `work` is cut. This does not apply inside a
    ///   server's locked handler.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Acquire`] if `work` did not start, or [`LockError::Lost`] if
    /// `work` was cancelled. If only the release fails, the failure is recorded in logs and
    /// metrics, and the result of `work` is still returned.
    ///
    /// # Cancel safety
    ///
    /// A call that is still waiting for its lock is cancelled. Later, `work` moves to a task with its
    /// span and [every lock that it runs under](crate::guide::guarantees#how-work-ends), and a
    /// [drain](Self::drain) waits for it. Its output is then discarded, and the caller's task-locals are
    /// missing.
    #[doc(alias("acquire", "lock"))]
    pub async fn with_lock<F: Future + Send + 'static>(
        &self,
        key: &LockKey,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<F::Output, LockError> {
        self.admit().await?;
        let locks = Locks::from([self.run_call(key, self.call_options()).await?]);
        let work = self.start(WorkKind::Call, &locks, || work(HeldLock::keeping(locks[0].hold())));
        run(locks, work.run_to_end()).await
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
        let locks = Locks::from([self.run_call(key, self.call_options()).await?]);
        let work = self.start(WorkKind::ScopedCall, &locks, || work(HeldLock::keeping(locks[0].hold())));
        run(locks, work).await
    }

    /// Waits for the lock as [`with_lock`](Self::with_lock) does, starts `work` in a task, and returns
    /// without waiting for it. A handler can thus [answer 409 or 202](crate::guide::jobs#answer-with-202).
    ///
    /// To stream the work's results to the client, use [`HeldLocks::stream`](crate::HeldLocks::stream) instead:
    ///
    /// ```
    /// use axum::body::Body;
    /// use axum::extract::{Path, State};
    /// use tokio::sync::mpsc::UnboundedSender;
    /// use tower::BoxError;
    /// use tower_redis_lock::{HeldLocks, Locker, Rejection, lock_key};
    ///
    /// async fn import(State(locker): State<Locker>, Path(id): Path<u64>) -> Result<Body, Rejection> {
    ///     let start = async move |locks: HeldLocks| locks.stream(|rows| import_rows(id, rows));
    ///     Ok(Body::from_stream(locker.with_locks(&[lock_key!("account", id)?], start).await?))
    /// }
    ///
    /// // Your code, which ignores the errors of `send`:
    /// async fn import_rows(_id: u64, _rows: UnboundedSender<String>) -> Result<(), BoxError> { Ok(()) }
    /// ```
    ///
    /// Spawned work is independent of the locks around the caller: it neither keeps them, nor is cut with them.
    /// Otherwise, the rules of `with_lock` apply: a lost lock or `max_hold` stops the work, and a
    /// [drain](Self::drain) waits for it. The task has the caller's span, and ends after the release.
    ///
    /// Dropping the `JoinHandle` does not affect the work, but discards its output, so log errors inside `work`.
    /// Aborting the task [cuts](crate::guide::guarantees#how-work-ends) the work. Nothing limits the number of
    /// these tasks.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Acquire`] if `work` did not start. The task returns [`LockError::Lost`] if `work`
    /// was cancelled.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `work` does not start.
    pub async fn spawn_with_lock<F>(
        &self,
        key: &LockKey,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<JoinHandle<Result<F::Output, LockError>>, LockError>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let locks = Locks::from([self.run_call(key, self.call_options()).await?]);
        let work = self.start(WorkKind::Spawned, &locks, || work(HeldLock::keeping(locks[0].hold())));
        Ok(work.into_task(locks))
    }

    pub(super) fn call_options(&self) -> AcquireOptions {
        match self.settings().max_wait() {
            Duration::ZERO if self.context.is_no_wait => self.skipping(Duration::ZERO),
            max_wait => self.waiting(max_wait),
        }
    }

    pub(super) fn start<F: Future>(
        &self,
        kind: WorkKind,
        locks: &Locks,
        work: impl FnOnce() -> F,
    ) -> Work<Pin<Box<F>>> {
        Reference::end_together(locks);
        Work::new(self.scope(kind, locks.iter().map(Reference::hold)).begin(), boxed_work(work))
    }
}

pub(super) async fn run<F: Future + Unpin>(locks: Locks, work: Work<F>) -> Result<F::Output, LockError> {
    let output = work.await?;
    Reference::release_all(locks).await;
    Ok(output)
}
