//! Stops the work that is left at the limit of a drain.
//!
//! Its lock counts as lost. As after any loss, the token is removed when the last share is returned.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::task::{Context, Poll};

use tokio::time::sleep;

use super::lease::LeaseState;
use super::{Hold, LossSignal};
use crate::clock::Moment;
use crate::error::LostReason;
use crate::lock::claim::Ending;
use crate::lock::keeper::Observer;
use crate::lock::store_health::metered_store::MeteredStore;
use crate::store::Renewal;

impl Hold {
    /// Returns whether the lock was still held.
    pub(crate) fn stop(self: &Arc<Self>) -> bool {
        if self.check_state() != LeaseState::Held {
            return false;
        }
        self.lose(LostReason::Drained);
        let hold = Arc::clone(self);
        self.keeper().run_at_once(move |store| Box::pin(async move { hold.renew_while_used(&*store).await }));
        true
    }

    /// Whether work that was stopped may still run. If only [`Parked`] streams are left, this releases the lock.
    pub(crate) fn is_still_used(&self) -> bool {
        fence(Ordering::SeqCst);
        // In this order, because a stream stops counting as parked before it returns its share.
        let shares = self.shares.load(Ordering::SeqCst);
        let is_used = shares > self.parked.load(Ordering::SeqCst);
        if shares > 0 && !is_used {
            self.claim.end(
                Ending { is_stored: true, kept_until: self.kept_until(), ..Ending::default() },
                self.now(),
            );
        }
        is_used
    }

    /// The store is healthy and the lock is still ours, so work that ignores the loss stays protected.
    async fn renew_while_used(&self, store: &dyn MeteredStore) {
        let settings = &self.context().settings;
        let mut due = Moment(self.renew_at.load(Ordering::Acquire));
        while due < self.max_hold_end() {
            sleep(due.since(self.now())).await;
            if !self.is_still_used() {
                return;
            }
            due = match store.renew(self.owned(), settings.ttl()).await {
                Ok(Renewal::Renewed) => self.now() + settings.renew_every(),
                Ok(_) => return,
                Err(_) => self.now() + settings.renew_every() / 4,
            };
        }
    }
}

/// The loss signal of a response stream, to be dropped before its locks.
///
/// A server does not poll a stream whose client has stopped reading, so the stream cannot return its
/// share. But each poll looks for a loss first, so between two polls it is as good as stopped.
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
        self.set(false);
        // Either this sees the loss, or `is_still_used` sees that the stream runs.
        fence(Ordering::SeqCst);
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
                match is_parked {
                    true => hold.parked.fetch_add(1, Ordering::SeqCst),
                    false => hold.parked.fetch_sub(1, Ordering::SeqCst),
                };
            }
        }
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.set(false);
    }
}
