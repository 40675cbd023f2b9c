//! Runs work under one lock: [`HeldLock::run`], and its variants for the crate's own callers.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;

use super::held_lock::{HeldLock, KeptLock};
use super::loss::{Guarded, LossSignal};
use super::work::{boxed_work, is_of_current_work};
use super::{Cuttable, Hold};
use crate::error::LostReason;
use crate::lock::settings::OnLost;

impl HeldLock {
    /// Runs `work` until it completes, or the lock is lost or released. In the last two cases, `work`
    /// does not start, or is dropped at its current `.await`.
    ///
    /// This call does not keep the lock. If `work` may outlive the lock's guard or job, call
    /// [`keep`](Self::keep) first. If `work` itself drops or releases the guard, the release follows
    /// when `work` has ended.
    ///
    /// # Errors
    ///
    /// Returns why the lock was lost, or [`LostReason::Released`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future [cuts](crate::guide::guarantees#how-work-ends) `work`. The lock is then
    /// left to expire, unless you call [`LockGuard::release`](crate::LockGuard::release).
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

    async fn run_until_released<F: Future>(&self, work: F) -> Result<F::Output, LostReason> {
        let mut work = pin!(self.run_until_lost(work));
        let check = || if self.hold().is_released() { Err(LostReason::Released) } else { Ok(()) };
        poll_fn(|cx| {
            check()?;
            let polled = work.as_mut().poll(cx);
            // A release during this poll may have come before the waker was registered.
            if polled.is_pending() {
                check()?;
            }
            polled
        })
        .await
    }

    /// Runs `work` until the lock is lost, whatever `on_lost` says. If `work` is dropped, it is cut.
    pub(crate) fn run_until_lost<F: Future>(&self, work: F) -> Guarded<Cuttable<F>> {
        LossSignal::of([self.hold()]).run([self.hold()], Cuttable::new([self.hold()], work))
    }

    /// Runs `work`. If the lock is lost, the setting `on_lost` decides whether `work` is dropped or
    /// continues. If `work` is dropped, it is cut.
    pub(crate) fn run_as_set<F: Future>(&self, work: F) -> Guarded<Cuttable<F>> {
        self.guarded(Cuttable::new([self.hold()], work))
    }

    /// Like [`run_as_set`](Self::run_as_set), but `work` itself decides what its drop means.
    pub(crate) fn guarded<F: Future>(&self, work: F) -> Guarded<F> {
        let stops_on_loss = self.settings().on_lost() == OnLost::Abort;
        LossSignal::of(stops_on_loss.then_some(self.hold())).run([self.hold()], work)
    }
}

/// The calls of [`HeldLock::run`] that are in progress under a lock. They do not keep the lock.
#[derive(Clone, Copy, Default)]
pub(super) struct Runs {
    pub(super) count: u32,
    /// Set by an explicit release, which frees the lock even if that stops these calls.
    pub(super) are_waived: bool,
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
    fn end(mut self) -> Option<KeptLock> {
        self.uncount()
    }

    fn uncount(&mut self) -> Option<KeptLock> {
        let hold = self.0.take()?;
        let runs = &mut hold.state.lock().runs;
        runs.count -= 1;
        let has_reference = runs.count == 0 && std::mem::take(&mut runs.own_reference);
        has_reference.then(|| KeptLock::new(Arc::clone(hold)))
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        drop(self.uncount());
    }
}
