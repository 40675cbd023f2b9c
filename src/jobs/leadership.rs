//! What a leader's work is given, and what it returns.

use crate::lock::HeldLock;

/// The argument that [`Locker::run_as_leader`](crate::Locker::run_as_leader) passes to its `work`
/// closure. Gives access to the leader's lock and the shutdown state.
#[derive(Clone, Debug)]
pub struct Leadership {
    held: HeldLock,
}

impl Leadership {
    pub(super) fn new(held: &HeldLock) -> Self {
        Self { held: held.watch() }
    }

    /// Returns the leader's lock, which you can use to get a [fencing
    /// token](HeldLock::fencing_token).
    pub fn held(&self) -> &HeldLock {
        &self.held
    }

    /// Whether [`Locker::drain`](crate::Locker::drain) was called. The lock stays held until the work
    /// returns.
    pub fn is_shutting_down(&self) -> bool {
        self.held.hold().draining().is_cancelled()
    }

    /// Waits until [`Locker::drain`](crate::Locker::drain) is called. Returns immediately if it has
    /// already been called.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped and called again at any time.
    pub async fn shutting_down(&self) {
        self.held.hold().draining().cancelled().await;
    }

    /// Return this to end the term, and to stay in the election. **The work then starts again,** on this
    /// instance or another, so nothing that it has spawned may still be running. During a drain, the
    /// instance leaves instead.
    pub fn stand_by(&self) -> TermEnd {
        TermEnd(Next::StandBy)
    }

    /// Return this to end the term, and this instance's call of `run_as_leader`, for example at the
    /// application's own shutdown signal. Another instance takes over.
    pub fn leave(&self) -> TermEnd {
        TermEnd(Next::Leave)
    }
}

/// A leader's work awaits all that it spawns, and then returns `Ok(leader.stand_by())` or
/// `Ok(leader.leave())`.
///
/// Returning ends the term, and after [`stand_by`](Leadership::stand_by) the work starts again. Work that
/// only spawns a consumer would start another one in each term, so `Ok(())` does not compile. An endless
/// loop needs no value.
#[derive(Debug)]
#[must_use = "this has an effect only if the leader's work returns it"]
pub struct TermEnd(pub(super) Next);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    StandBy,
    Leave,
}
