//! Stops the work that is left at the limit of a drain.
//!
//! Its lock counts as lost. As after any loss, the token is removed when the last share is gone. The
//! share of a [`Parked`] stream counts as gone.

use std::task::{Context, Poll};

use super::lease::LeaseState;
use super::{Hold, LossSignal};
use crate::error::LostReason;

impl Hold {
    /// Whether a shutdown has to wait for this lock: its work has not ended, and its token may be
    /// stored, even if the lock counts as lost.
    pub(crate) fn delays_drain(&self) -> bool {
        self.has_shares() && self.claim.delays_drain()
    }

    /// Asks the work under this lock to stop. Response streams that nobody polls cannot react, so
    /// if only such streams keep the lock, this removes the token itself.
    pub(crate) fn stop(&self) {
        if self.check_state() == LeaseState::Held {
            self.lose(LostReason::Drained);
        }
        // The lock was marked as lost before this check. So if only response streams keep it, and
        // none is being polled right now, each will see the loss before it does more work. Then the
        // token can be removed.
        let state = self.state.lock();
        let is_parked = state.shares > 0 && state.shares == state.parked;
        drop(state);
        if let Some(reason) = self.lease.lost_reason().filter(|_| is_parked) {
            self.end_lost(reason);
        }
    }
}

/// Tells a response stream that its lock is lost. It has to be dropped before the stream's locks. A
/// server does not poll a stream whose client has stopped reading, so that stream cannot release
/// its lock. But each poll checks for a loss first, so between two polls the lock can safely be
/// removed.
pub(crate) struct Parked {
    loss: LossSignal,
    is_parked: bool,
}

impl Parked {
    pub(crate) fn new(loss: LossSignal) -> Self {
        let mut this = Self { loss, is_parked: false };
        this.set(true);
        this
    }

    /// Calls `work`, unless a lock is lost.
    pub(crate) fn resume<T>(
        &mut self,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> T,
    ) -> Result<T, LostReason> {
        // The stream is marked as running before it checks for a loss. So either it sees the loss,
        // or `Hold::stop` sees that it runs, and leaves the token alone.
        self.set(false);
        if let Poll::Ready(reason) = self.loss.poll(cx) {
            return Err(reason);
        }
        let output = work(cx);
        self.set(true);
        Ok(output)
    }

    fn set(&mut self, is_parked: bool) {
        if std::mem::replace(&mut self.is_parked, is_parked) != is_parked {
            for hold in self.loss.holds() {
                let mut state = hold.state.lock();
                state.parked = if is_parked { state.parked + 1 } else { state.parked - 1 };
            }
        }
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.set(false);
    }
}
