//! Detects that a gRPC stream, or another HTTP/2 body of unknown length, was cut off.
//!
//! A complete body usually proves itself: `is_end_stream` is true after the client's last frame.
//! But outer layers can hide that flag, and this crate cannot name the error types of hyper and
//! tonic. For any other end, **the server decides:** the body withholds the end until the request's
//! future has yielded once. If the stream was reset, the server drops that future instead of
//! polling it again.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::request::Parts;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::coop::unconstrained;
use tokio::time::{Sleep, sleep};
use tower::BoxError;

use super::CutOff;
use crate::http::{BoxBody, NextFrame, content_length, data_length, is_grpc};

/// How long the body waits for the server's decision before it passes on its end unchanged. A
/// handler that reads in `block_in_place` keeps the request's future from yielding, and would wait
/// forever.
const MAX_WAIT_FOR_DECISION: Duration = Duration::from_secs(1);
/// The most memory for the frames that arrived before a request was dropped. The server's flow
/// control normally allows less, but an outer layer can decompress them to gigabytes.
const MAX_ARRIVED: u64 = 8 * 1024 * 1024;
/// A higher [`MAX_ARRIVED`] for gRPC, whose servers often have large flow control windows, and
/// decompress only after this check.
const MAX_ARRIVED_FOR_GRPC: u64 = 64 * 1024 * 1024;

/// The body for the handler.
pub(crate) struct CheckedStream(Arc<Mutex<State>>);

/// Tells a [`CheckedStream`] whether the server polls or drops the request's future.
pub(crate) struct RequestObserver(Weak<Mutex<State>>);

struct State {
    source: BoxBody,
    is_grpc: bool,
    declared: Option<u64>,
    received: u64,
    has_trailers: bool,
    /// Frames that [`save_arrived`](Self::save_arrived) has taken from `source`.
    arrived: VecDeque<Frame<Bytes>>,
    end: Option<End>,
    request: Request,
    request_waker: Waker,
    reader_waker: Waker,
    timer: Option<Pin<Box<Sleep>>>,
}

enum End {
    Complete,
    /// The source has ended without proof, or a gRPC stream has failed with this error.
    InDoubt(Option<BoxError>),
    /// The handler has read [`CutOff`]. If that were repeated, a handler that skips errors would
    /// loop forever.
    Failed,
}

/// What is known about the request's future.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Running,
    /// The future has yielded to the server since the end came into doubt.
    Yielded,
    /// The server has polled the future again, or the future has returned its response.
    Survived,
    Dropped,
}

impl CheckedStream {
    pub(crate) fn new(source: BoxBody, head: &Parts) -> (Self, RequestObserver) {
        let state = Arc::new(Mutex::new(State {
            source,
            is_grpc: is_grpc(head),
            declared: content_length(&head.headers),
            received: 0,
            has_trailers: false,
            arrived: VecDeque::new(),
            end: None,
            request: Request::Running,
            request_waker: Waker::noop().clone(),
            reader_waker: Waker::noop().clone(),
            timer: None,
        }));
        let observer = RequestObserver(Arc::downgrade(&state));
        (Self(state), observer)
    }
}

impl State {
    /// Takes note of what the source has returned. Returns `None` if that was its end.
    fn receive(&mut self, next: NextFrame) -> NextFrame {
        self.end = Some(match next {
            Some(Ok(frame)) => {
                self.received += data_length(&frame);
                self.has_trailers |= frame.is_trailers();
                return Some(Ok(frame));
            }
            Some(Err(error)) if self.is_grpc => End::InDoubt(Some(error)),
            Some(Err(error)) => return Some(Err(error)),
            None if self.is_proven_complete() => End::Complete,
            None => End::InDoubt(None),
        });
        None
    }

    fn is_proven_complete(&self) -> bool {
        self.source.is_end_stream() || self.has_trailers || self.declared == Some(self.received)
    }

    /// Waits for the server's decision about an end that is in doubt.
    fn poll_decision(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), CutOff>> {
        match self.request {
            Request::Dropped => return Poll::Ready(Err(CutOff)),
            Request::Survived => return Poll::Ready(Ok(())),
            Request::Running | Request::Yielded => self.request_waker.wake_by_ref(),
        }
        // `sleep` panics without a runtime.
        if Handle::try_current().is_err() {
            return Poll::Pending;
        }
        self.timer.get_or_insert_with(|| Box::pin(sleep(MAX_WAIT_FOR_DECISION))).poll_unpin(cx).map(Ok)
    }

    /// Ends the body after the frames that have arrived so far, because its request is over.
    ///
    /// A later end proves nothing. After a deadline, a tonic client gets an error and drops its
    /// sender, which ends the stream normally although rows are missing. curl does the same after
    /// a 504.
    fn save_arrived(&mut self) {
        let limit = if self.is_grpc { MAX_ARRIVED_FOR_GRPC } else { MAX_ARRIVED };
        let mut memory = 0;
        while self.end.is_none()
            && memory < limit
            && let Some(next) = unconstrained(self.source.frame()).now_or_never()
            && let Some(Ok(frame)) = self.receive(next)
        {
            memory += data_length(&frame) + size_of_val(&frame) as u64;
            self.arrived.push_back(frame);
        }
    }
}

impl Body for CheckedStream {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let state = &mut *self.0.lock();
        if let Some(frame) = state.arrived.pop_front() {
            return Poll::Ready(Some(Ok(frame)));
        }
        state.reader_waker.clone_from(cx.waker());
        if state.end.is_none() {
            let next = ready!(Pin::new(&mut state.source).poll_frame(cx));
            if let Some(frame) = state.receive(next) {
                return Poll::Ready(Some(frame));
            }
        }
        if let Some(End::Failed) = state.end {
            return Poll::Ready(None);
        }
        if let Some(End::InDoubt(_)) = state.end
            && let Err(cut_off) = ready!(state.poll_decision(cx))
        {
            state.end = Some(End::Failed);
            return Poll::Ready(Some(Err(cut_off.into())));
        }
        if let Some(End::InDoubt(Some(error))) = state.end.take() {
            return Poll::Ready(Some(Err(error)));
        }
        state.end = Some(End::Complete);
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        match state.end {
            None => state.source.is_end_stream(),
            Some(End::Complete) => state.arrived.is_empty(),
            Some(End::InDoubt(_) | End::Failed) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.0.lock();
        if state.end.is_none() { state.source.size_hint() } else { SizeHint::new() }
    }
}

impl RequestObserver {
    pub(crate) fn observe<F: Future + Unpin>(self, request: F) -> impl Future<Output = F::Output> {
        Observed { request, observer: self }
    }

    fn polled(&self, has_response: bool, waker: &Waker) {
        let Some(state) = self.0.upgrade() else { return };
        let state = &mut *state.lock();
        if has_response || state.request == Request::Yielded {
            state.request = Request::Survived;
            state.reader_waker.wake_by_ref();
        } else if state.request == Request::Running && matches!(state.end, Some(End::InDoubt(_))) {
            state.request = Request::Yielded;
            waker.wake_by_ref();
        } else {
            state.request_waker.clone_from(waker);
        }
    }
}

impl Drop for RequestObserver {
    fn drop(&mut self) {
        let Some(state) = self.0.upgrade() else { return };
        let state = &mut *state.lock();
        if state.request == Request::Survived {
            return;
        }
        state.request = Request::Dropped;
        // A body with a declared length may continue, because that length proves its end.
        if state.is_grpc || state.declared.is_none() {
            // The source can be application code, and a panic in a destructor can abort the process.
            let _ = catch_unwind(AssertUnwindSafe(|| state.save_arrived()));
            state.end.get_or_insert(End::InDoubt(None));
        }
        state.reader_waker.wake_by_ref();
    }
}

struct Observed<F> {
    /// Dropped first, so that the observer has nothing to do if the handler and its body are gone.
    request: F,
    observer: RequestObserver,
}

impl<F: Future + Unpin> Future for Observed<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = self.request.poll_unpin(cx);
        self.observer.polled(polled.is_ready(), cx.waker());
        polled
    }
}
