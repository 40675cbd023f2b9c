//! Decides which callers may start new work.
//!
//! **During a graceful shutdown (*drain*), only work that is already in progress can acquire locks:** code
//! that runs under one of this engine's locks.

use std::ptr;

use tokio::task::yield_now;
use tokio_util::sync::CancellationToken;

use super::Locker;
use crate::error::AcquireError;
use crate::lock::engine::Engine;
use crate::lock::work::current_work;
use crate::telemetry::Event;

impl Locker {
    /// How many pieces of detached work a layer, or the calls of one lock name, may have before they
    /// refuse new work. Clients that leave work that hangs would otherwise pile up tasks without a limit.
    pub(crate) const MAX_DETACHED: usize = 1000;

    /// Refuses a call whose work could outlive its caller, if too much such work is running.
    pub(crate) async fn admit(&self) -> Result<(), AcquireError> {
        if !self.is_overloaded() {
            return Ok(());
        }
        self.metrics()
            .log()
            .refused(Event::TooManyCalls, &format_args!("the limit is {}", Self::MAX_DETACHED));
        // Yield, so that a caller that retries in a loop does not block that work.
        yield_now().await;
        Err(AcquireError::Overloaded)
    }

    /// Whether new work must be refused because of [`Self::MAX_DETACHED`]. Work that is already detached may
    /// continue to call, or the limit would stop it halfway.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.context.detached.len() >= Self::MAX_DETACHED && !current_work::is_detached()
    }

    /// Whether the store is known to be down, so that acquisitions fail immediately.
    pub(crate) fn is_store_down(&self) -> bool {
        self.context.engine.is_down()
    }

    /// Cancelled at the first sign of a shutdown, from which on optional work should not start.
    pub(crate) fn stop_requested(&self) -> &CancellationToken {
        &self.context.engine.shutdown.signalled
    }

    /// Resolves when a shutdown refuses the calling code's acquisitions.
    pub(crate) fn until_refused(&self) -> impl Future<Output = ()> {
        self.context.engine.caller_refused()
    }

    /// Awaits `future`, but only until a drain has ended or timed out.
    pub(crate) fn unless_drained<F: Future>(&self, future: F) -> impl Future<Output = Option<F::Output>> {
        self.context.engine.shutdown.closed.run_until_cancelled(future)
    }
}

impl Engine {
    /// Whether the caller's acquisition must be refused because the process is shutting down.
    #[inline]
    pub(super) fn refuses_caller(&self) -> bool {
        let has_begun = || current_work::runs_under(|hold| ptr::eq(&*hold.context().engine, self));
        self.shutdown.tasks.is_closed() && (self.shutdown.closed.is_cancelled() || !has_begun())
    }

    /// Resolves when [`refuses_caller`](Self::refuses_caller) has become true.
    pub(super) async fn caller_refused(&self) {
        self.shutdown.begun.cancelled().await;
        if !self.refuses_caller() {
            self.shutdown.closed.cancelled().await;
        }
    }
}
