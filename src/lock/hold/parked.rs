//! Stops the work that is still running when a drain times out.
//!
//! The work's lock is marked as lost. As after any loss, the token is removed when the last
//! reference to the lock is dropped. References of idle response streams ([`Parked`]) are ignored.

use std::task::{Context, Poll};

use super::lease::LeaseState;
use super::{Hold, LossSignal};
use crate::error::LostReason;

impl Hold {
    /// Whether a shutdown must wait for this lock, because the work is still running and the token
    /// may still be stored. This can be true even for a lost lock.
    pub(crate) fn delays_drain(&self) -> bool {
        self.has_shares() && self.claim.delays_drain()
    }

    /// Asks the work under this lock to stop. Response streams that are not polled cannot react, so
    /// if only such streams keep the lock, this removes the token itself.
    pub(crate) fn stop(&self) {
        if self.check_state() == LeaseState::Held {
            self.lose(LostReason::Drained);
        }
        // If only response streams keep the lock, and none is being polled right now, the token can
        // be removed without waiting for them. That is safe because the lock was marked as lost
        // above, before this check: each stream sees the loss at its next poll, before it does more
        // work.
        let state = self.state.lock();
        let is_parked = state.shares > 0 && state.shares == state.parked;
        drop(state);
        if let Some(reason) = self.lease.lost_reason().filter(|_| is_parked) {
            self.end_lost(reason);
        }
    }
}

/// Reports the loss of a lock to a response stream, and marks the stream as idle (*parked*) between
/// its polls. A server does not poll a stream whose client has stopped reading, so that stream
/// cannot release its locks. A drain may remove the locks of a parked stream, because each poll
/// checks for a loss first.
///
/// Drop this value before the stream's locks. Otherwise a drain could mistake another reference to
/// a lock for the parked one, and remove a lock whose work still runs.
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
        // Mark the stream as running before checking for a loss, because a drain can call
        // `Hold::stop` at the same time. In this order, either the stream sees the loss and does no
        // work, or `Hold::stop` sees that the stream runs and does not remove the token.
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
