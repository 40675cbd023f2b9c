//! Stops work that is still running when a graceful shutdown (drain) times out.
//!
//! The work's lock is marked as lost. As after any loss, the token is removed when the last
//! reference to the lock is dropped. The exception is references held by idle response streams
//! ([`Parked`]), which do not delay the removal.

use std::task::{Context, Poll};

use super::{Cause, Hold, LossSignal};
use crate::error::LostReason;

impl Hold {
    /// Signals the work under this lock to stop. An idle response stream cannot react to the
    /// signal, so if only idle streams are holding the lock, this method ends it on their behalf.
    pub(crate) fn stop(&self) {
        if self.is_held() {
            self.lose(LostReason::Drained);
        }
        // If all remaining references belong to idle response streams, end the lock without
        // waiting for them. This is safe because the lock is already marked as lost, and each
        // stream checks for a loss before doing any more work.
        let state = self.lock();
        let is_parked = state.usage.references > 0 && state.usage.references == state.usage.parked;
        let may_write = state.usage.writers > 0;
        drop(state);
        let Some(reason) = self.lost_reason().filter(|_| is_parked) else { return };
        if may_write {
            self.mark_cut(Cause::Lost(reason));
        }
        if !self.leave_to_expire(self.now()) {
            self.end_lost(reason);
        }
    }
}

/// Lets a graceful shutdown release the locks of a parked response stream.
///
/// If a client stops reading, the server stops polling the stream, so the stream cannot release its
/// own locks. This type marks the stream as idle (*parked*) between polls, and a shutdown may
/// release an idle stream's locks. That is safe because each poll first checks for a lost lock. If
/// the stream or a call inside it may write, its locks are left to expire instead.
///
/// Drop this value before the stream's locks. Otherwise the count of parked references would
/// briefly be too high, and a shutdown could release a lock that other work is still using.
pub(crate) struct Parked {
    loss: LossSignal,
    is_parked: bool,
}

impl Parked {
    pub(crate) fn new(loss: LossSignal) -> Self {
        Self { loss, is_parked: false }
    }

    /// Fails if one of the stream's locks has been lost. Otherwise the stream may be polled, and counts as
    /// running until the caller parks it again.
    pub(crate) fn resume(&mut self, cx: &mut Context<'_>) -> Result<(), LostReason> {
        // Mark the stream as running before checking for a loss, because a shutdown can call
        // `Hold::stop` concurrently. This order guarantees that either the stream sees the loss and
        // does no work, or `Hold::stop` sees a running stream and leaves the token in place.
        self.set(false);
        if let Poll::Ready(reason) = self.loss.poll(cx) { Err(reason) } else { Ok(()) }
    }

    pub(crate) fn park(&mut self) {
        self.set(true);
    }

    fn set(&mut self, is_parked: bool) {
        let was_parked = std::mem::replace(&mut self.is_parked, is_parked);
        for hold in self.loss.holds() {
            let uses = &mut hold.lock().usage;
            uses.parked = uses.parked + u32::from(is_parked) - u32::from(was_parked);
        }
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.set(false);
    }
}
