//! Stops work when one of its locks is lost.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use pin_project::pin_project;
use smallvec::SmallVec;
use tokio::task::futures::TaskLocalFuture;

use super::Hold;
use super::lease::LeaseState;
use super::work::{WorkOf, run_work_of};
use crate::error::LostReason;

/// Signals when any lock in a set is lost. Each poll checks the locks' deadlines directly instead
/// of relying on the background task. Polling this signal before the work therefore ensures that
/// the work never resumes after a deadline, even if the whole process was paused.
pub(crate) struct LossSignal(SmallVec<[Observed; 1]>);

struct Observed {
    hold: Arc<Hold>,
    announced: Option<BoxFuture<'static, ()>>,
}

impl Observed {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<LostReason> {
        if let Some(reason) = self.hold.lease.lost_reason() {
            return Poll::Ready(reason);
        }
        // Allocate the notification future lazily, because most work completes on its first poll
        // and never needs one.
        let announced = self.announced.get_or_insert_with(|| {
            let hold = Arc::clone(&self.hold);
            Box::pin(async move { hold.loss.notified().await })
        });
        // Register the waker before the lease is checked again. In the other order, a loss between
        // the two steps would not wake this task. A release can complete the future too, and it
        // must not be polled again.
        if announced.as_mut().poll(cx).is_ready() {
            self.announced = None;
        }
        match self.hold.check_state() {
            LeaseState::Lost(reason) => Poll::Ready(reason),
            _ => Poll::Pending,
        }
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

    /// Runs `work` under the locks in `holds`, stopping early if this signal reports a lost lock.
    pub(crate) fn run<'a, F: Future>(
        self,
        holds: impl IntoIterator<Item = &'a Arc<Hold>>,
        work: F,
    ) -> Guarded<F> {
        Guarded { work: run_work_of(holds, work), loss: self }
    }
}

#[pin_project]
pub(crate) struct Guarded<F> {
    #[pin]
    work: TaskLocalFuture<WorkOf, F>,
    loss: LossSignal,
}

impl<F: Future> Future for Guarded<F> {
    type Output = Result<F::Output, LostReason>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        for hold in this.loss.holds() {
            if let LeaseState::Lost(reason) = hold.check_state() {
                return Poll::Ready(Err(reason));
            }
        }
        match this.work.poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => this.loss.poll(cx).map(Err),
        }
    }
}
