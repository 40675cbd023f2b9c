//! Runs work under locks that the caller already has: [`HeldLock::run`] and [`HeldLocks::run`].

use std::future::poll_fn;
use std::slice;
use std::sync::Arc;

use futures_util::FutureExt;

use super::held_lock::HeldLock;
use super::held_locks::HeldLocks;
use super::hold::{Locks, Reference};
use super::scope::Scope;
use super::{Effect, Work, WorkKind, boxed_work};
use crate::error::LostReason;

impl HeldLock {
    /// Runs `work` until it completes, or the lock is lost or released. In the last two cases, `work`
    /// does not start, or is dropped at its current `.await`. **This watches only one lock,** so with several
    /// keys or nested layers, call [`HeldLocks::run`].
    ///
    /// **For work that only waits, such as a heartbeat, await [`lost`](Self::lost) instead.** If this
    /// call is still running when the lock's owner ends, the key stays busy for a TTL, even after a
    /// success.
    ///
    /// This call does not keep the lock. If `work` itself drops or releases the lock's guard, the release
    /// follows when `work` has ended.
    ///
    /// # Errors
    ///
    /// Returns why the lock was lost, or [`LostReason::Released`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future [cuts](crate::guide::guarantees#how-work-ends) `work`. Every lock that it
    /// ran under is then left to expire, unless you call [`LockGuard::release`](crate::LockGuard::release).
    /// To limit a step that writes, therefore write `timeout(limit, held.run(step))`, in that order.
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = Result<F::Output, LostReason>> {
        run_under(slice::from_ref(self), boxed_work(|| work))
    }
}

impl HeldLocks {
    /// Like [`HeldLock::run`], but stops `work` if any of the locks is lost, including those of outer
    /// layers. Use it for a task that works under the locks of a request. If that task feeds the response,
    /// call [`stream`](Self::stream) instead.
    ///
    /// # Errors
    ///
    /// Same as [`HeldLock::run`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`HeldLock::run`].
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = Result<F::Output, LostReason>> {
        run_under(self.with_outer(), boxed_work(|| work))
    }
}

async fn run_under<F: Future + Unpin>(locks: &[HeldLock], work: F) -> Result<F::Output, LostReason> {
    let Some(first) = locks.first().map(HeldLock::hold) else { return Ok(work.await) };
    let scope = Scope::new(first.context(), locks.iter().map(HeldLock::hold), WorkKind::Supervised);
    // If the enclosing work that holds this lock writes nothing, as a `GET` stream, this part of it
    // writes nothing either. Dropping it must then not leave the lock to expire.
    let effect = if scope.is_in_harmless_work_of(first) { Effect::Harmless } else { Effect::MayWrite };
    let run = CountedCall::begin(locks);
    let mut work = Work::declared(WorkKind::Supervised, Arc::new(scope), effect, work);
    let is_released = || locks.iter().any(|held| held.hold().is_released());
    let check = || if is_released() { Err(LostReason::Released) } else { Ok(()) };
    let result = poll_fn(move |cx| {
        check()?;
        let polled = work.poll_unpin(cx);
        // The poll above has registered the waker. A release just before that woke no task, so
        // check again.
        if polled.is_pending() {
            check()?;
        }
        polled
    })
    .await;
    let postponed = { run }.end();
    if !postponed.is_empty() {
        Box::pin(Reference::release_all(postponed)).await;
    }
    result
}

/// Counts one call of `run` for each of its locks, until the call ends or is dropped.
struct CountedCall<'a>(&'a [HeldLock]);

impl<'a> CountedCall<'a> {
    fn begin(locks: &'a [HeldLock]) -> Self {
        locks.iter().for_each(|held| held.hold().begin_run());
        Self(locks)
    }

    /// Ends the count. Returns the last references that the work has dropped meanwhile, whose
    /// release was postponed until now.
    fn end(&mut self) -> Locks {
        std::mem::take(&mut self.0).iter().filter_map(|held| held.hold().end_run()).collect()
    }
}

impl Drop for CountedCall<'_> {
    fn drop(&mut self) {
        self.end();
    }
}
