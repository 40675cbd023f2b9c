//! Runs work under a lock that the caller already has: [`HeldLock::run`].

use std::future::{Future, poll_fn};
use std::sync::Arc;

use futures_util::FutureExt;

use super::held_lock::HeldLock;
use super::reference::Reference;
use super::scope::{Scope, is_of_current_work};
use super::work::{Effect, Work, boxed_work};
use super::{Caller, Hold};
use crate::error::LostReason;

impl HeldLock {
    /// Runs `work` until it completes, or the lock is lost or released. In the last two cases, `work`
    /// does not start, or is dropped at its current `.await`.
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
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = Result<F::Output, LostReason>> {
        let work = boxed_work(|| work);
        async move {
            let run = Run::begin(self.hold());
            let result = self.run_until_released(work).await;
            if let Some(lock) = run.end() {
                // If the store does not answer, the background task retries the release.
                let _ = Box::pin(lock.release()).await;
            }
            result
        }
    }

    async fn run_until_released<F: Future + Unpin>(&self, work: F) -> Result<F::Output, LostReason> {
        let mut work = self.run_until_lost(work);
        let check = || if self.hold().is_released() { Err(LostReason::Released) } else { Ok(()) };
        poll_fn(|cx| {
            check()?;
            let polled = work.poll_unpin(cx);
            // A release during this poll may have come before the waker was registered.
            if polled.is_pending() {
                check()?;
            }
            polled
        })
        .await
    }

    /// Runs `work` until the lock is lost, whatever `on_lost` says. If `work` is dropped, it is cut.
    pub(crate) fn run_until_lost<F>(&self, work: F) -> Work<F> {
        let hold = self.hold();
        let scope = Scope::new(&hold.claim.context, [hold], Caller::current()).always_stopping();
        // Inside the lock's own work, this call is as harmless as that work.
        let has_lock = |outer: &&Scope| outer.holds.iter().any(|known| Arc::ptr_eq(known, hold));
        let is_harmless = scope.chain().skip(1).find(has_lock).is_some_and(Scope::is_harmless);
        Work::new(Arc::new(scope), if is_harmless { Effect::Harmless } else { Effect::MayWrite }, work)
    }
}

/// The calls of [`HeldLock::run`] that are in progress under a lock. They do not keep the lock.
#[derive(Clone, Copy, Default)]
pub(super) struct Runs {
    pub(super) count: u32,
    /// Whether the work has given the lock's last reference to its call.
    own_reference: bool,
}

impl Runs {
    /// Called for the last reference to `hold`. If the running work drops that reference itself, as in
    /// `held.run(async { …; guard.release().await })`, this takes it over and returns `true`. Such work
    /// would otherwise be stopped, and reported as failed, by its own release.
    pub(super) fn take_reference(&mut self, hold: &Hold) -> bool {
        self.own_reference = self.count > 0 && is_of_current_work(hold.token());
        self.own_reference
    }
}

/// Counts one call of [`HeldLock::run`] until it ends or is dropped.
struct Run<'a>(Option<&'a Arc<Hold>>);

impl<'a> Run<'a> {
    fn begin(hold: &'a Arc<Hold>) -> Self {
        hold.state.lock().runs.count += 1;
        Self(Some(hold))
    }

    /// Returns the reference that the work has given up, if any.
    fn end(mut self) -> Option<Reference> {
        self.uncount()
    }

    fn uncount(&mut self) -> Option<Reference> {
        let hold = self.0.take()?;
        let runs = &mut hold.state.lock().runs;
        runs.count -= 1;
        let has_reference = runs.count == 0 && std::mem::take(&mut runs.own_reference);
        has_reference.then(|| Reference::new(Arc::clone(hold)))
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        drop(self.uncount());
    }
}
