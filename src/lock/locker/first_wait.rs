//! Tells the HTTP layer when an acquisition begins to wait, so that a request whose lock is free
//! needs no timer.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use super::Locker;

thread_local! {
    /// Valid during one poll. A stale value is harmless, because [`Locker::until_first_wait`] resets it.
    static HAS_WAITED: Cell<bool> = const { Cell::new(false) };
}

/// An acquisition calls this before it waits for anything other than the reply to an attempt.
pub(super) fn note_wait() {
    HAS_WAITED.set(true);
}

impl Locker {
    /// Polls an acquisition until it ends. Returns `None` as soon as it has to wait.
    pub(crate) fn until_first_wait<F: Future + Unpin>(
        acquiring: &mut F,
    ) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |cx| {
            HAS_WAITED.set(false);
            match Pin::new(&mut *acquiring).poll(cx) {
                Poll::Pending if HAS_WAITED.get() => Poll::Ready(None),
                polled => polled.map(Some),
            }
        })
    }
}
