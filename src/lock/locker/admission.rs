//! Decides which callers may start new work.
//!
//! **During a graceful shutdown (*drain*), only work that is already in progress can acquire locks:** code
//! that runs under one of this engine's locks.

use std::ptr;

use tokio::task::yield_now;

use super::Locker;
use crate::error::AcquireError;
use crate::lock::engine::{Engine, LockContext};
use crate::lock::work::{is_in_detached_work, runs_under};
use crate::telemetry::Event;

/// How many pieces of detached work a layer, or the calls of one lock name, may have before they
/// refuse new work. Clients that leave work that hangs would otherwise pile up tasks without a limit.
pub(crate) const MAX_DETACHED: usize = 1000;

impl Locker {
    /// Refuses a call whose work could outlive its caller, if too much such work is running.
    pub(crate) async fn admit(&self) -> Result<(), AcquireError> {
        if !self.context.is_overloaded() {
            return Ok(());
        }
        self.metrics().log().refused(Event::TooManyCalls, &format_args!("the limit is {MAX_DETACHED}"));
        // Yield, so that a caller that retries in a loop does not block that work.
        yield_now().await;
        Err(AcquireError::Overloaded)
    }
}

impl LockContext {
    /// Whether new work must be refused because of [`MAX_DETACHED`]. Work that is already detached may
    /// continue to call, or the limit would stop it halfway.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.detached.len() >= MAX_DETACHED && !is_in_detached_work()
    }
}

impl Engine {
    /// Whether the caller's acquisition must be refused because the process is shutting down.
    #[inline]
    pub(crate) fn refuses_caller(&self) -> bool {
        let has_begun = || runs_under(|hold| ptr::eq(&*hold.context().engine, self));
        self.shutdown.tasks.is_closed() && (self.shutdown.closed.is_cancelled() || !has_begun())
    }

    /// Resolves when [`refuses_caller`](Self::refuses_caller) has become true.
    pub(crate) async fn caller_refused(&self) {
        self.shutdown.begun.cancelled().await;
        if !self.refuses_caller() {
            self.shutdown.closed.cancelled().await;
        }
    }
}
