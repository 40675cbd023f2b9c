//! [`Reference`]: what keeps a lock held.

use std::sync::Arc;

use futures_util::future::join_all;
use smallvec::SmallVec;

use super::Hold;
use super::countdown::Limit;
use crate::clock::Moment;
use crate::error::{LockError, LostReason};
use crate::lock::engine::Sender;

/// Locks that were acquired together. A single lock is stored inline, without allocating.
pub(crate) type Locks = SmallVec<Reference, 1>;

/// One reference to a lock. If it is counted, it keeps the lock held until it is released or dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct Reference {
    hold: Arc<Hold>,
    /// `None` if the reference is not counted.
    role: Option<Role>,
}

/// Who has a counted reference to a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// A guard, a call or a request.
    Owner,
    /// A handle that work was given, or work in a task of its own. Both can outlive the owner.
    Handle,
}

impl Reference {
    /// Takes ownership of an owner's reference that `hold` has already counted.
    pub(in crate::lock) fn new(hold: Arc<Hold>) -> Self {
        Self { hold, role: Some(Role::Owner) }
    }

    pub(crate) fn uncounted(hold: &Arc<Hold>) -> Self {
        Self { hold: Arc::clone(hold), role: None }
    }

    /// Adds another owner to a lock. Returns `None` if its release has begun.
    pub(crate) fn sharing(hold: &Arc<Hold>) -> Option<Self> {
        Some(Self::add(hold, Role::Owner)).filter(Self::is_counted)
    }

    /// Adds the reference of a handle. It is not counted if the lock's release has begun.
    pub(crate) fn of_handle(hold: &Arc<Hold>) -> Self {
        Self::add(hold, Role::Handle)
    }

    /// Adds a reference, even to a lost lock, whose token must stay while work runs. If the count
    /// has already reached zero, the release has begun, and the new reference is not counted.
    fn add(hold: &Arc<Hold>, role: Role) -> Self {
        let uses = &mut hold.lock().usage;
        if uses.references == 0 {
            return Self::uncounted(hold);
        }
        uses.references = uses.references.saturating_add(1);
        uses.owners += u32::from(role == Role::Owner);
        Self { hold: Arc::clone(hold), role: Some(role) }
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        &self.hold
    }

    pub(crate) fn is_counted(&self) -> bool {
        self.role.is_some()
    }

    /// Postpones the release if this is the last reference, and a `HeldLock::run` is in progress.
    /// The count then stays at one, and [`Hold::end_run`] returns a reference for it when the last
    /// such call ends.
    pub(crate) fn leave_to_runs(&mut self) {
        let uses = &mut self.hold.lock().usage;
        if self.is_counted() && uses.references == 1 && uses.runs > 0 {
            (uses.is_left_to_runs, uses.owners, self.role) = (true, 1, None);
        }
    }

    /// Drops this reference and, if it was the last one, starts releasing the lock without waiting
    /// for the reply. The release runs in a task on the current runtime, so it uses the same store
    /// connection as requests do, not the background task's connection.
    pub(crate) fn start_release(mut self) {
        if let Ok(Some(now)) = self.stop_counting(Sender::Task) {
            self.hold.release_in_task(now);
        }
    }

    /// Drops this reference and, if it was the last one, releases the lock and waits for the reply.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store `self` twice in a request's future")]
    pub(crate) fn release(mut self) -> impl Future<Output = Result<(), LockError>> {
        async move {
            let Some(now) = self.stop_counting(Sender::Caller)? else { return Ok(()) };
            self.hold.release(now).await
        }
    }

    /// Releases the locks of work that has ended. A failure does not fail that work: the lock counts and
    /// logs it, and the background task retries.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store `locks` twice in a request's future")]
    pub(crate) fn release_all(mut locks: Locks) -> impl Future<Output = ()> {
        async move {
            if locks.len() > 1 {
                Box::pin(join_all(locks.into_iter().map(Self::release))).await;
            } else if let Some(lock) = locks.pop() {
                let _ = lock.release().await;
            }
        }
    }

    /// Returns a reference that is counted instead of this one. This one no longer keeps the lock.
    pub(crate) fn take(&mut self) -> Self {
        Self { hold: Arc::clone(&self.hold), role: self.role.take() }
    }

    /// Stops counting this reference. If it was the last one, ends the lease: by a release, or
    /// after a cut by leaving the token to expire.
    ///
    /// Returns the current time if a release has begun. The caller must then send that release in
    /// the way that `sender` names. Fails if the lock was lost before.
    fn stop_counting(&mut self, sender: Sender) -> Result<Option<Moment>, LostReason> {
        let (hold, Some(role)) = (&self.hold, self.role.take()) else { return Ok(None) };
        let mut state = hold.lock();
        let uses = &mut state.usage;
        debug_assert!(uses.references > 0, "each reference is dropped once");
        uses.references -= 1;
        uses.owners -= u32::from(role == Role::Owner);
        if uses.references > 0 {
            return Ok(None);
        }
        let (is_marked, has_runs) = (uses.cut_by.is_some(), uses.runs > 0);
        let is_extension = matches!(uses.limit, Limit::Extension(_));
        drop(state);
        if is_extension {
            hold.end_extension();
        }
        let is_cut = (role == Role::Handle && hold.mark_if_runtime_is_ending()) || is_marked;
        let now = hold.now();
        hold.state_at(now);
        if (is_cut || has_runs) && hold.leave_to_expire(now) {
            hold.wake_work(); // stops `HeldLock::run`
            return hold.lost_reason().map_or(Ok(None), Err);
        }
        // The state stays locked until the lease has ended. A call of `HeldLock::run` that begins meanwhile
        // is therefore either woken, or finds the lock released.
        let state = hold.lock();
        let has_runs = state.usage.runs > 0;
        hold.begin_release(state, sender, now)?;
        if has_runs {
            hold.wake_work();
        }
        Ok(Some(now))
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        if self.is_counted() && matches!(self.stop_counting(Sender::Background), Ok(Some(_))) {
            self.hold.release_in_background();
        }
    }
}

impl Hold {
    pub(crate) fn begin_run(&self) {
        self.lock().usage.runs += 1;
    }

    /// Ends a call of `HeldLock::run`. If it was the last one, and a release was
    /// [postponed](Reference::leave_to_runs) for it, returns the reference that the caller must now
    /// release.
    pub(crate) fn end_run(self: &Arc<Self>) -> Option<Reference> {
        let uses = &mut self.lock().usage;
        uses.runs -= 1;
        let has_reference = uses.runs == 0 && std::mem::take(&mut uses.is_left_to_runs);
        has_reference.then(|| Reference::new(Arc::clone(self)))
    }
}
