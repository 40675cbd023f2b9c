//! Finds the guards that a task holds, for the work that the task calls.
//!
//! A guard is a local variable, and is dropped with its task. Work that the task called under that
//! guard must keep it, or the guard's next holder would run alongside the work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::task;

use super::Hold;
use super::cause::Cause;
use super::held_lock::Keeper;

/// The application's guards, by task and in order of acquisition. All lockers share this list, because
/// a guard also protects work that another locker runs.
static GUARDS: Mutex<BTreeMap<(task::Id, u64), Arc<Hold>>> = Mutex::new(BTreeMap::new());
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// The task that began a call, and which of its guards it had acquired by then.
#[derive(Clone, Copy)]
pub(crate) struct Caller {
    task: Option<task::Id>,
    next_number: u64,
}

impl Caller {
    pub(super) fn of(task: Option<task::Id>) -> Self {
        Self { task, next_number: NEXT_NUMBER.load(Ordering::Relaxed) }
    }

    pub(super) fn task(self) -> Option<task::Id> {
        self.task
    }

    /// The guards that the task held when the call began, and still holds.
    pub(super) fn guards(self) -> Vec<Arc<Hold>> {
        let Some(task) = self.task else { return Vec::new() };
        GUARDS.lock().range((task, 0)..(task, self.next_number)).map(|(_, hold)| Arc::clone(hold)).collect()
    }
}

/// Lists a guard for its task until this value is dropped.
pub(super) struct Listed((task::Id, u64));

impl Listed {
    pub(super) fn new(task: task::Id, hold: &Arc<Hold>) -> Self {
        let entry = (task, NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
        GUARDS.lock().insert(entry, Arc::clone(hold));
        Self(entry)
    }

    pub(super) fn task(&self) -> task::Id {
        self.0.0
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        GUARDS.lock().remove(&self.0);
    }
}

/// Keeps the lock of a caller's guard for detached work. All values for one lock share one reference,
/// which [`Hold::forget_calls`] takes away.
pub(super) struct KeptGuard(Arc<Hold>);

impl KeptGuard {
    pub(super) fn new(hold: &Arc<Hold>) -> Option<Self> {
        let mut state = hold.state.lock();
        let others = state.kept_guards.filter(|_| state.reference_count > 0)?;
        state.reference_count += u32::from(others == 0);
        state.kept_guards = Some(others + 1);
        Some(Self(Arc::clone(hold)))
    }
}

impl Drop for KeptGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.kept_guards = state.kept_guards.map(|count| count - 1);
        if state.kept_guards == Some(0) {
            drop(state);
            self.0.release_in_background(Keeper::Handle);
        }
    }
}

impl Hold {
    /// Makes the lock independent of the calls of the task that acquired its guard, whether they still
    /// run or were cut. The guard must still have its reference.
    pub(super) fn forget_calls(&self) {
        let mut state = self.state.lock();
        state.reference_count -= u32::from(state.kept_guards.take().is_some_and(|count| count > 0));
        state.cut_by.take_if(|cause| *cause == Cause::CalledUnderGuard);
    }

    /// Called for an explicit release. The application frees the lock even if it has dropped the lock's
    /// work, or left work running. A loss still counts, because `run` and then `release` is the usual code
    /// for work that is not meant to be cut.
    pub(super) fn free_on_purpose(&self) {
        self.forget_calls();
        let mut state = self.state.lock();
        state.is_freed_on_purpose = true;
        state.cut_by.take_if(|cause| *cause == Cause::Dropped);
    }
}
