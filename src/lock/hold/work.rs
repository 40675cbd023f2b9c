//! Which locks the calling code runs under.

use std::future::Future;
use std::iter::successors;
use std::ptr;
use std::sync::Arc;

use smallvec::SmallVec;
use tokio::task::futures::TaskLocalFuture;

use super::{HeldLock, Hold, KeptLock};
use crate::lock::engine::Engine;
use crate::store::OwnerToken;

tokio::task_local! {
    /// The locks that protect the work which is polled.
    static WORK_OF: WorkOf;
}

#[derive(Clone)]
pub(super) struct WorkOf {
    locks: SmallVec<[HeldLock; 1]>,
    /// Those of the work around it.
    outer: Option<Arc<Self>>,
}

impl WorkOf {
    fn new<'a>(locks: impl IntoIterator<Item = &'a HeldLock>) -> Self {
        let outer = WORK_OF.try_with(|outer| Arc::new(outer.clone())).ok();
        Self { locks: locks.into_iter().cloned().collect(), outer }
    }
}

pub(super) fn run_work_of<'a, F: Future>(
    locks: impl IntoIterator<Item = &'a HeldLock>,
    work: F,
) -> TaskLocalFuture<WorkOf, F> {
    WORK_OF.scope(WorkOf::new(locks), work)
}

/// For work that is no future, such as a response body.
pub(crate) fn call_work_of<T>(locks: &[KeptLock], work: impl FnOnce() -> T) -> T {
    WORK_OF.sync_scope(WorkOf::new(locks.iter().map(KeptLock::held)), work)
}

fn runs_under(is_it: impl Fn(&Hold) -> bool) -> bool {
    let has_it = |work: &WorkOf| work.locks.iter().any(|held| is_it(held.hold()));
    WORK_OF.try_with(|work| successors(Some(work), |work| work.outer.as_deref()).any(has_it)).unwrap_or(false)
}

/// Whether the caller runs under the lock with this token.
pub(crate) fn is_of_current_work(token: &OwnerToken) -> bool {
    runs_under(|hold| hold.token() == token)
}

impl HeldLock {
    /// Until the lock is released, all code of the current task counts as its work.
    pub(crate) fn belongs_to_current_task(&self) {
        if let Some(task) = tokio::task::try_id() {
            self.hold().task.get_or_init(|| task);
        }
    }
}

impl Engine {
    /// Whether the caller gets no lock, because the process is about to end.
    #[inline]
    pub(crate) fn refuses_caller(&self) -> bool {
        self.tasks.is_closed() && (self.closed.is_cancelled() || !self.is_held_by_caller())
    }

    /// Resolves when [`refuses_caller`](Self::refuses_caller) has become true.
    pub(crate) async fn caller_refused(&self) {
        self.shutdown.cancelled().await;
        if !self.refuses_caller() {
            self.closed.cancelled().await;
        }
    }

    #[cold]
    fn is_held_by_caller(&self) -> bool {
        let has_guard = |task| self.holds().any(|hold| hold.task.get() == Some(&task) && !hold.is_released());
        runs_under(|hold| ptr::eq(&*hold.context().engine, self))
            || tokio::task::try_id().is_some_and(has_guard)
    }
}
