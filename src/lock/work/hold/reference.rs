//! [`Reference`]: what keeps a lock held.

use std::sync::Arc;

use futures_util::future::join_all;
use smallvec::SmallVec;

use super::Hold;
use crate::error::LockError;

/// Locks that were acquired together. A single lock is stored inline, without allocating.
pub(crate) type Locks = SmallVec<Reference, 1>;

/// One reference to a lock. If it is counted, it keeps the lock held until it is released or dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reference {
    hold: Arc<Hold>,
    /// `None` if the reference is not counted.
    keeper: Option<Keeper>,
}

/// Who has a counted reference to a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keeper {
    /// A guard, a call or a request.
    Owner,
    /// A handle that work was given, or work in a task of its own. Both can outlive the owner.
    Handle,
}

/// The calls of `HeldLock::run` that are in progress under a lock. They do not keep the lock.
#[derive(Clone, Copy, Default)]
pub(super) struct Runs {
    pub(super) count: u32,
    /// Whether the work has given the lock's last reference to its call.
    own_reference: bool,
}

impl Reference {
    /// Takes ownership of an owner's reference that `hold` has already counted.
    pub(super) fn new(hold: Arc<Hold>) -> Self {
        Self { hold, keeper: Some(Keeper::Owner) }
    }

    pub(crate) fn uncounted(hold: &Arc<Hold>) -> Self {
        Self { hold: Arc::clone(hold), keeper: None }
    }

    /// Adds another owner to a lock. Returns `None` if its release has begun.
    pub(crate) fn sharing(hold: &Arc<Hold>) -> Option<Self> {
        Some(Self::add(hold, Keeper::Owner)).filter(Self::is_counted)
    }

    /// Adds the reference of a handle. It is not counted if the lock's release has begun.
    pub(crate) fn of_handle(hold: &Arc<Hold>) -> Self {
        Self::add(hold, Keeper::Handle)
    }

    /// This works even for a lost lock.
    fn add(hold: &Arc<Hold>, keeper: Keeper) -> Self {
        let mut state = hold.state.lock();
        if state.reference_count == 0 {
            return Self::uncounted(hold);
        }
        state.reference_count = state.reference_count.saturating_add(1);
        state.owners += u32::from(keeper == Keeper::Owner);
        Self { hold: Arc::clone(hold), keeper: Some(keeper) }
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        &self.hold
    }

    pub(crate) fn is_counted(&self) -> bool {
        self.keeper.is_some()
    }

    /// If this is the last reference, the running calls of `HeldLock::run` take it over, and
    /// [`Hold::end_run`] returns it.
    pub(crate) fn leave_to_runs(&mut self) {
        let mut state = self.hold.state.lock();
        if self.is_counted() && state.reference_count == 1 && state.runs.count > 0 {
            (state.runs.own_reference, state.owners, self.keeper) = (true, 1, None);
        }
    }

    /// Drops this reference and, if it was the last one, starts releasing the lock without waiting
    /// for the reply. The release runs in a task on the current runtime, so it uses the same store
    /// connection as requests do, not the background task's connection.
    pub(crate) fn start_release(mut self) {
        if let Some(keeper) = self.keeper.take() {
            self.hold.start_release(keeper);
        }
    }

    /// Drops this reference and, if it was the last one, releases the lock and waits for the reply.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store `self` twice in a request's future")]
    pub(crate) fn release(mut self) -> impl Future<Output = Result<(), LockError>> {
        async move {
            let Some(keeper) = self.keeper.take() else { return Ok(()) };
            self.hold.release(keeper).await
        }
    }

    /// Moves the count to the returned reference.
    pub(crate) fn take(&mut self) -> Self {
        Self { hold: Arc::clone(&self.hold), keeper: self.keeper.take() }
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        if let Some(keeper) = self.keeper {
            self.hold.release_in_background(keeper);
        }
    }
}

impl Hold {
    pub(crate) fn begin_run(&self) {
        self.state.lock().runs.count += 1;
    }

    /// Returns the reference that the work has given up, if any.
    pub(crate) fn end_run(self: &Arc<Self>) -> Option<Reference> {
        let runs = &mut self.state.lock().runs;
        runs.count -= 1;
        let has_reference = runs.count == 0 && std::mem::take(&mut runs.own_reference);
        has_reference.then(|| Reference::new(Arc::clone(self)))
    }
}

/// Releases the locks of work that has ended. A failure does not fail that work: the lock counts and
/// logs it, and the background task retries.
#[expect(clippy::manual_async_fn, reason = "an async fn would store `locks` twice in a request's future")]
pub(crate) fn release_all(mut locks: Locks) -> impl Future<Output = ()> {
    async move {
        if locks.len() > 1 {
            Box::pin(join_all(locks.into_iter().map(Reference::release))).await;
        } else if let Some(lock) = locks.pop() {
            let _ = lock.release().await;
        }
    }
}
