//! Runs work in a task, and streams what it sends: [`HeldLocks::stream`].

use std::fmt;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use futures_util::{FutureExt, Stream};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinError, JoinHandle};
use tracing::Instrument;

use super::held_lock::HeldLock;
use super::held_locks::HeldLocks;
use super::hold::{Cause, Locks, Reference};
use super::scope::{Scope, with_current};
use super::{Work, WorkKind, boxed_work, current_work};
use crate::error::{LockError, LostReason};

impl HeldLocks {
    /// Starts `work` in a task, and returns a stream of the items that it sends. Use this for a response
    /// whose work writes, such as a chat's answer or an import. A download that only reads needs no task.
    ///
    /// ```
    /// use axum::response::{IntoResponse, Sse, sse::Event};
    /// use tokio::sync::mpsc::UnboundedSender;
    /// use tower::BoxError;
    /// use tower_redis_lock::HeldLocks;
    ///
    /// async fn chat(locks: HeldLocks, question: String) -> impl IntoResponse {
    ///     Sse::new(locks.stream(|events| answer_and_save(question, events)))
    /// }
    ///
    /// // Your code:
    /// async fn answer_and_save(question: String, events: UnboundedSender<Event>) -> Result<(), BoxError> { todo!() }
    /// ```
    ///
    /// The stream also fits axum's `Body::from_stream`, hyper's `StreamBody`, and tonic with `Status` as the
    /// error. The guide has [a complete chat](crate::guide::streams#a-chat).
    ///
    /// - **`work` keeps these locks, and those of the work that calls this method,** until it returns. Their
    ///   `max_hold` and [`OnLost`](crate::OnLost) apply. A shutdown waits for `work`, which can still acquire
    ///   more locks.
    /// - **A client that leaves cuts nothing.** `work` sees that at [`events.closed()`](UnboundedSender::closed),
    ///   as it does if the handler drops the stream. It can then save and return, or go on. Ignore the errors
    ///   of `send`, and log the work's own errors inside it, because no client may be left to receive them.
    /// - **The stream ends only after `work`,** even if its sender is dropped earlier or lives longer. It yields
    ///   each item, and then the error of `work`, if any. A panic of `work` resumes in the task that polls the
    ///   stream, so a client never takes it for a success, and may miss the last items.
    /// - Do not set `Content-Length`. Over HTTP/1, the response would be complete at its last byte, whatever `work`
    ///   returns.
    /// - A slow client never stalls `work`, so unread items use memory.
    ///
    /// # Only `work` may write
    ///
    /// A response that has polled this stream counts as writing nothing, in each lock layer. If its client
    /// leaves, the keys are therefore free as soon as `work` returns. If an adapter of the stream writes, or a
    /// middleware that saves the transcript, put [`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd) into
    /// the response's extensions. A disconnect then [cuts](crate::guide::guarantees#how-work-ends) the response,
    /// and its keys stay busy for a TTL.
    ///
    /// # Without a layer
    ///
    /// The work of [`with_locks`](crate::Locker::with_locks) can return the stream, as the page of
    /// [`spawn_with_lock`](crate::Locker::spawn_with_lock) shows. With no lock at all, `work` is a plain task.
    ///
    /// # Errors
    ///
    /// If a lost lock stops `work`, the stream ends with [`LockError::Lost`]. A lock layer then fails the
    /// response immediately, without the unread items. If a lock is lost or released before this call, `work` is
    /// not called, and the stream yields only that error. With `OnLost::Notify`, a loss neither stops `work` nor
    /// reaches the stream.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Dropping the stream does not affect `work`, but discards its items and its result.
    pub fn stream<T, E, F>(&self, work: impl FnOnce(UnboundedSender<T>) -> F) -> LockedStream<T, E>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: From<LockError> + Send + 'static,
    {
        let (sender, items) = unbounded_channel();
        let state = match spawn_under(self.with_outer(), || work(sender)) {
            Ok(task) => State::Running(task),
            Err(reason) => State::Ended(Box::new(Ok(Err(reason.into())))),
        };
        LockedStream { items, state }
    }
}

fn spawn_under<F>(
    handles: &[HeldLock],
    work: impl FnOnce() -> F,
) -> Result<JoinHandle<Result<F::Output, LockError>>, LostReason>
where
    F: Future<Output: Send> + Send + 'static,
{
    // The locks of the calling work become the work's own too. A `HeldLock::run` inside the work asks the
    // nearest owner of its lock whether it may write, and a handler whose response is harmless would say no.
    let mut locks: Locks = with_current(|scope| scope.all_holds().map(Reference::of_handle).collect());
    for hold in handles.iter().map(HeldLock::hold) {
        if !locks.iter().any(|lock| Arc::ptr_eq(lock.hold(), hold)) {
            locks.push(Reference::of_handle(hold));
        }
    }
    let Some(first) = locks.first() else {
        return Ok(Handle::current().spawn(boxed_work(work).map(Ok).in_current_span()));
    };
    let scope = Scope::new(first.hold().context(), locks.iter().map(Reference::hold), WorkKind::Streamed);
    // Like work whose caller has left, this work is no part of the response, and ignores its cut.
    scope.is_detached.store(true, Ordering::Relaxed);
    // A reference is counted only if the release has not begun, and none can begin while it exists.
    match scope.stopped_by() {
        Some(Cause::Lost(reason)) => Err(reason),
        None if locks.iter().all(Reference::is_counted) => {
            Ok(Work::new(Arc::new(scope), boxed_work(work)).into_task(locks))
        }
        _ => Err(LostReason::Released),
    }
}

/// The stream that [`HeldLocks::stream`] returns: the items that its work sends, and then that work's error,
/// if any.
#[must_use = "the work runs all the same, but its items and its error are discarded"]
pub struct LockedStream<T, E> {
    items: UnboundedReceiver<T>,
    state: State<Result<Result<(), E>, LockError>>,
}

enum State<R> {
    Running(JoinHandle<R>),
    /// The task's result, which follows the remaining items. Boxed, so that the stream is `Unpin`.
    Ended(Box<Result<R, JoinError>>),
    /// The next poll resumes the work's panic.
    Panicked(JoinError),
    Done,
}

impl<T, E: From<LockError>> Stream for LockedStream<T, E> {
    type Item = Result<T, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        current_work::note_harmless_stream();
        let Self { items, state } = &mut *self;
        if let State::Running(task) = state {
            // A sender that outlives the work could otherwise keep the stream open with new items.
            if !task.is_finished()
                && let Poll::Ready(Some(item)) = items.poll_recv(cx)
            {
                return Poll::Ready(Some(Ok(item)));
            }
            *state = State::Ended(Box::new(ready!(task.poll_unpin(cx))));
            items.close();
        }
        if let Some(item) = ready!(items.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(item)));
        }
        let error = match std::mem::replace(state, State::Done) {
            State::Ended(result) => match *result {
                Ok(Ok(result)) => result.err(),
                Ok(Err(lost)) => Some(lost.into()),
                Err(error) if error.is_panic() => {
                    // A server sends the items that it has buffered only when the stream is pending.
                    *state = State::Panicked(error);
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                // The work's runtime has ended.
                Err(_) => Some(LockError::Lost(LostReason::Released).into()),
            },
            State::Panicked(error) => resume_unwind(error.into_panic()),
            State::Running(_) | State::Done => None,
        };
        Poll::Ready(error.map(Err))
    }
}

impl<T, E> fmt::Debug for LockedStream<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_running = matches!(&self.state, State::Running(task) if !task.is_finished());
        f.debug_struct("LockedStream").field("is_running", &is_running).finish_non_exhaustive()
    }
}
