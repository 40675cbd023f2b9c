//! Wakes work when one of its locks is lost.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::Hold;
use crate::error::LostReason;

/// Signals when any lock in a set is lost. Each poll checks the locks' deadlines directly instead
/// of relying on the background task. Polling this signal before the work therefore ensures that
/// the work never resumes after a deadline, even if the whole process was paused.
pub(crate) struct LossSignal(SmallVec<Observed, 1>);

struct Observed {
    hold: Arc<Hold>,
    announced: Option<BoxFuture<'static, ()>>,
}

impl Observed {
    fn register(&mut self, cx: &mut Context<'_>) {
        // The lease notifies of a release or a cut as well as of a loss. A completed future wakes
        // no task again, so replace it until one is pending.
        while self.announced.as_mut().is_none_or(|announced| announced.as_mut().poll(cx).is_ready()) {
            let hold = Arc::clone(&self.hold);
            self.announced = Some(Box::pin(async move { hold.changed.notified().await }));
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LostReason> {
        // Register the waker before the lease is checked. In the other order, a loss between the two
        // steps would not wake this task.
        self.register(cx);
        self.hold.lost_reason().map_or(Poll::Pending, Poll::Ready)
    }
}

impl LossSignal {
    /// Creates a signal that fires when any of the given locks is lost.
    pub(crate) fn of<'a>(holds: impl IntoIterator<Item = &'a Arc<Hold>>) -> Self {
        Self(holds.into_iter().map(|hold| Observed { hold: Arc::clone(hold), announced: None }).collect())
    }

    pub(super) fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.0.iter().map(|observed| &*observed.hold)
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LostReason> {
        self.0.iter_mut().map(|observed| observed.poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
    }

    /// Wakes the task at the next loss or cut, without checking for an earlier one.
    pub(crate) fn register(&mut self, cx: &mut Context<'_>) {
        self.0.iter_mut().for_each(|observed| observed.register(cx));
    }
}
