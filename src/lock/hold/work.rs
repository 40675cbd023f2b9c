//! Which locks the calling code runs under.

use std::collections::HashMap;
use std::future::Future;
use std::iter::successors;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;
use tokio::task::futures::TaskLocalFuture;
use tokio::task::try_id;

use super::Hold;
use crate::lock::engine::Engine;
use crate::store::OwnerToken;

tokio::task_local! {
    /// The locks that protect the work which is polled.
    static WORK_OF: WorkOf;
}

#[derive(Clone)]
pub(super) struct WorkOf {
    holds: SmallVec<[Arc<Hold>; 1]>,
    /// Those of the work around it.
    outer: Option<Arc<Self>>,
}

impl WorkOf {
    fn new<'a>(holds: impl IntoIterator<Item = &'a Arc<Hold>>) -> Self {
        let outer = WORK_OF.try_with(|outer| Arc::new(outer.clone())).ok();
        let mut this = Self { holds: SmallVec::new(), outer };
        // Cheaper than `collect`, for one lock.
        holds.into_iter().for_each(|hold| this.holds.push(Arc::clone(hold)));
        this
    }
}

pub(super) fn run_work_of<'a, F: Future>(
    holds: impl IntoIterator<Item = &'a Arc<Hold>>,
    work: F,
) -> TaskLocalFuture<WorkOf, F> {
    WORK_OF.scope(WorkOf::new(holds), work)
}

/// For work that is no future, such as a response body.
pub(crate) fn call_work_of<'a, T>(
    holds: impl IntoIterator<Item = &'a Arc<Hold>>,
    work: impl FnOnce() -> T,
) -> T {
    WORK_OF.sync_scope(WorkOf::new(holds), work)
}

fn runs_under(is_it: impl Fn(&Hold) -> bool) -> bool {
    let has_it = |work: &WorkOf| work.holds.iter().any(|hold| is_it(hold));
    WORK_OF.try_with(|work| successors(Some(work), |work| work.outer.as_deref()).any(has_it)).unwrap_or(false)
}

/// Whether the caller runs under the lock with this token.
pub(crate) fn is_of_current_work(token: &OwnerToken) -> bool {
    runs_under(|hold| hold.token() == token)
}

impl Hold {
    /// Until the lock is released, all code of the current task counts as its work.
    pub(crate) fn belongs_to_current_task(&self) {
        if let Some(task) = try_id() {
            self.task.get_or_init(|| task);
        }
    }

    /// Its work is polled now. If that is in another task, the first one has only dispatched it.
    pub(crate) fn works_here(&self) {
        if self.task.get().is_some_and(|task| try_id() != Some(*task)) {
            self.has_left_task.store(true, Ordering::Relaxed);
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
        runs_under(|hold| ptr::eq(&*hold.context().engine, self)) || self.is_guarded_by_caller()
    }

    /// Only guards from before the drain count. Otherwise a loop that passes guards to other tasks
    /// could start new work until the limit.
    fn is_guarded_by_caller(&self) -> bool {
        let Some(task) = try_id() else { return false };
        let guards = self.guards_of_tasks.get_or_init(|| {
            let mut guards = HashMap::<_, Vec<_>>::new();
            for hold in self.holds() {
                if let Some(task) = hold.task.get() {
                    guards.entry(*task).or_default().push(Arc::downgrade(&hold) as _);
                }
            }
            guards
        });
        let mut holds = guards.get(&task).into_iter().flatten().filter_map(Hold::behind);
        holds.any(|hold| !hold.is_released() && !hold.has_left_task.load(Ordering::Relaxed))
    }
}
