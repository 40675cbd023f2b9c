//! One connection that many tasks share. A dedicated task, the *driver*, writes their commands in
//! order and in batches, and passes each reply to the task that waits for it.
//!
//! The `redis` crate also has a multiplexed connection. This one differs in three ways:
//!
//! - It sees the replies to cancelled commands, by which the store tells a slow server from a failover.
//! - It needs a third fewer instructions.
//! - A caller writes to an idle connection itself, so a caller that then blocks its thread stalls no command.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use parking_lot::Mutex;
use redis::{RedisError, RedisResult, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tokio_util::task::AbortOnDropHandle;

use super::reply_counter::{ReplyCount, ReplySnapshot};
use super::task::spawn;
use super::tracking::Tracking;
use crate::clock::{Clock, Moment};
use crate::store::redis::protocol::parser::Parser;

/// The initial size of the read buffer, in bytes: enough to receive the replies to a few hundred
/// commands in one read.
const READ: usize = 8 * 1024;

/// The maximum number of requests that may wait for a reply on one connection; additional ones fail
/// immediately. Without this bound, a server that never answers would make memory grow forever. A
/// healthy server could not answer this many within a timeout anyway.
const MAX_PENDING: usize = 1 << 18;

/// With at least this many requests awaiting replies, more are likely to follow soon. The driver
/// then yields once before it writes, so that it can send several commands in one system call.
const BUSY: usize = 4;

/// Queued commands of this many bytes are written without waiting for more. Redis then executes the start
/// of a large batch while its rest is encoded, which makes a call with 100 keys about a tenth faster.
const FULL: usize = 4 * 1024;

/// The duration of the dummy timer that `keep_ticking` uses to save system calls in tokio. The
/// optimisation works only if this timer expires before any command timer. Those run for at least
/// half the command timeout, or 250 ms by default.
const DUMMY_TIMER_PERIOD: Duration = Duration::from_millis(200);

const RUNTIME_ENDED: &str = "the tokio runtime that ran the connection has shut down";

/// The handle through which tasks send commands on the connection. Dropping it stops the driver
/// task and closes the connection.
pub(crate) struct Pipe {
    shared: Arc<Shared>,
    driver: AbortOnDropHandle<()>,
    writer: Weak<Mutex<dyn Writer>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<SendQueue>,
    /// The driver has a task of its own, so its waker never changes.
    driver: OnceLock<Waker>,
    answered: ReplyCount,
    late_reply_at: Mutex<Option<Moment>>,
}

#[derive(Default)]
struct SendQueue {
    /// The encoded commands that the driver has not written to the socket yet.
    commands: Vec<u8>,
    /// The reply channel of each request in `commands`, in the same order.
    waiting: VecDeque<PendingReply>,
    /// How many written requests were awaiting replies at the driver's last write. They count
    /// towards `MAX_PENDING`.
    unanswered: usize,
    /// Set when the connection has closed. Later requests fail immediately with this error.
    closed: Option<RedisError>,
    /// How many requests this connection has accepted so far. A request is pending whenever the
    /// reply count is lower than this.
    sent: u64,
}

/// A pending request, whose caller is waiting for the reply.
struct PendingReply {
    missing: usize,
    /// Each command of the request is preceded by `ASKING`, so every other reply belongs to
    /// `ASKING` and is discarded.
    is_asking: bool,
    /// For a request of several commands: the replies that precede the last one.
    earlier: Vec<Value>,
    answer: Answer,
}

type Answer = oneshot::Sender<RedisResult<Value>>;

impl Pipe {
    pub(crate) fn new(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        tracking: Option<Arc<Tracking>>,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let driver = Driver {
            shared: Arc::clone(&shared),
            stream,
            writing: io::Cursor::default(),
            has_yielded: false,
            waiting: VecDeque::new(),
            read: BytesMut::with_capacity(READ),
            parser: Parser::default(),
            last_error: None,
            tick: None,
            waker: None,
            tracking,
            is_flushed: true,
            write_error: None,
        };
        let driver = Arc::new(Mutex::new(driver));
        let writer = Arc::downgrade(&driver) as _;
        Self { shared, writer, driver: spawn(poll_fn(move |cx| driver.lock().poll_to_end(cx))) }
    }

    /// Whether the driver task has ended, as it does when it notices that the connection is closed.
    /// No command is written after that.
    pub(crate) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    /// The error with which the connection closed, or `None` while it is open.
    pub(crate) fn close_reason(&self) -> Option<RedisError> {
        self.shared.queue.lock().closed.clone()
    }

    /// Snapshots the reply count, so that the caller can later check whether the connection has
    /// stalled. Returns `None` if no request is pending, since no reply is expected then.
    pub(crate) fn silence(&self) -> Option<ReplySnapshot> {
        let sent = self.shared.queue.lock().sent;
        let answered = self.shared.answered.get();
        (answered < sent).then(|| ReplySnapshot::new(&self.shared.answered, answered))
    }

    pub(crate) fn replies(&self) -> ReplySnapshot {
        self.shared.answered.snapshot()
    }

    /// When the last reply arrived for which its caller had stopped waiting, usually after a timeout.
    pub(crate) fn late_reply_at(&self) -> Option<Moment> {
        *self.shared.late_reply_at.lock()
    }

    /// Sends the commands of one request together. `write` appends them to the buffer, and returns
    /// how many there are. The future returns the reply, or an array of the replies of several
    /// commands. Replies to `ASKING` are left out.
    pub(crate) fn send(&self, is_asking: bool, write: impl FnOnce(&mut Vec<u8>) -> usize) -> Replies {
        let (answer, answered) = oneshot::channel();
        // Only the request that finds the queue empty, or fills it, has to start a write, either itself or
        // by waking the driver. That write also sends the requests that are queued in the meantime.
        let starts_write = self.shared.queue.lock().push(is_asking, write, answer);
        let is_written = || self.writer.upgrade()?.try_lock()?.write_if_due();
        if starts_write
            && is_written().is_none()
            && let Some(driver) = self.shared.driver.get()
        {
            driver.wake_by_ref();
        }
        Replies(answered)
    }
}

pub(crate) struct Replies(oneshot::Receiver<RedisResult<Value>>);

impl Future for Replies {
    type Output = RedisResult<Value>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let replies = ready!(Pin::new(&mut self.0).poll(cx));
        Poll::Ready(replies.unwrap_or_else(|_| Err(closed(RUNTIME_ENDED).into())))
    }
}

impl SendQueue {
    /// Queues a request, or fails it immediately if the connection is closed or overloaded. Returns
    /// `true` if the queue was empty before, or has just become full. The caller must then write to the
    /// socket or wake the driver.
    fn push(&mut self, is_asking: bool, write: impl FnOnce(&mut Vec<u8>) -> usize, answer: Answer) -> bool {
        if let Some(reason) = &self.closed {
            let _ = answer.send(Err(reason.clone()));
            return false;
        }
        if self.unanswered + self.waiting.len() >= MAX_PENDING {
            let error = io::Error::new(
                io::ErrorKind::TimedOut,
                "too many commands are already waiting for a reply from Redis",
            );
            let _ = answer.send(Err(error.into()));
            return false;
        }
        let (was_empty, was_full) = (self.commands.is_empty(), self.is_full());
        self.sent += 1;
        let missing = write(&mut self.commands);
        self.waiting.push_back(PendingReply { missing, is_asking, earlier: Vec::new(), answer });
        was_empty || (self.is_full() && !was_full)
    }

    fn is_full(&self) -> bool {
        self.commands.len() >= FULL
    }
}

/// The state of the connection's driver task, which writes the queued commands to the socket and
/// reads the replies.
struct Driver<S> {
    shared: Arc<Shared>,
    stream: S,
    writing: io::Cursor<Vec<u8>>,
    /// Whether the driver has already yielded to let other tasks add commands to the next batch.
    /// The driver yields at most once per write.
    has_yielded: bool,
    /// The requests that were taken for writing and await their replies, oldest first. Redis
    /// replies in the same order.
    waiting: VecDeque<PendingReply>,
    read: BytesMut,
    parser: Parser,
    /// The text of the last reply, if it was an error. A server that rejects a connection sends the
    /// reason just before disconnecting, so the driver appends this text to the disconnect error.
    last_error: Option<String>,
    tick: Option<Pin<Box<Sleep>>>,
    /// The waker of the driver task. While it is set, `send` may bypass the driver and write to the
    /// socket directly. Such a write registers this waker with the socket, so that the driver wakes
    /// up to finish a partial write.
    waker: Option<Waker>,
    tracking: Option<Arc<Tracking>>,
    is_flushed: bool,
    /// The error from a caller's direct socket write, saved for the driver task to report. A failed
    /// write is never retried, because a TLS stream would send some bytes twice.
    write_error: Option<io::Error>,
}

impl Shared {
    /// Fails all queued requests with `reason`, and makes later requests fail too. If this is
    /// called again, later requests still get the first reason.
    fn close(&self, reason: RedisError) {
        let waiting = {
            let mut queue = self.queue.lock();
            queue.commands = Vec::new();
            queue.closed.get_or_insert_with(|| reason.clone());
            std::mem::take(&mut queue.waiting)
        };
        for waiting in waiting {
            let _ = waiting.answer.send(Err(reason.clone()));
        }
    }
}

impl<S> Drop for Driver<S> {
    fn drop(&mut self) {
        self.shared.close(closed(RUNTIME_ENDED).into());
    }
}

/// Hides the stream type of a `Driver`, so that `Pipe` can write through it without being generic.
trait Writer: Send {
    /// If no reply is pending, or the queue is full, writes the queued commands directly from the caller's
    /// task. Returns `None` if the connection is busy or the write failed. The caller must then wake the
    /// driver to send the commands or report the error.
    ///
    /// On an idle connection, this gains no throughput. But tokio runs a woken driver on the caller's thread,
    /// after the caller yields. A caller that blocked first would stall all commands, as if Redis had failed.
    fn write_if_due(&mut self) -> Option<()>;
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Writer for Driver<S> {
    fn write_if_due(&mut self) -> Option<()> {
        let waker = self.waker.take_if(|_| self.waiting.is_empty() || self.shared.queue.lock().is_full())?;
        // Poll with the driver's waker, so that after a partial write the driver is woken to send
        // the remaining bytes.
        if let Poll::Ready(error) = self.poll_write(&mut Context::from_waker(&waker)) {
            self.write_error = Some(error);
            return None;
        }
        self.waker = Some(waker);
        Some(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    fn poll_to_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.get_or_insert_with(|| cx.waker().clone());
        let reason = ready!(self.poll(cx));
        self.waker = None;
        for waiting in self.waiting.drain(..) {
            let _ = waiting.answer.send(Err(reason.clone()));
        }
        self.shared.close(reason);
        Poll::Ready(())
    }

    /// Writes commands and reads replies. Returns `Ready` only when the connection has become
    /// unusable, with the reason.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RedisError> {
        // Register the waker before reading the queue. Otherwise a command that is queued in
        // between would not wake the driver, and would stay unsent.
        self.shared.driver.get_or_init(|| cx.waker().clone());
        let written = self.write_error.take().map_or_else(|| self.poll_write(cx), Poll::Ready);
        // Read even if the write failed: replies that arrived before the connection was closed must
        // still reach their callers.
        match (self.poll_read(cx), written) {
            (Poll::Pending, Poll::Ready(error)) => Poll::Ready(self.ended(error)),
            (read, _) => read,
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<RedisError> {
        loop {
            self.read.reserve(READ / 2);
            match ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.read)) {
                Ok(0) => return Poll::Ready(self.closed()),
                Ok(_) => {}
                // Most servers close a TLS connection without `close_notify`, which rustls reports
                // as this error. Treat it as an ordinary close.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Poll::Ready(self.closed());
                }
                Err(error) => return Poll::Ready(self.ended(error)),
            }
            if let Err(error) = self.pass_on_replies() {
                return Poll::Ready(error);
            }
        }
    }

    fn closed(&mut self) -> RedisError {
        self.ended(closed("Redis has closed the connection"))
    }

    fn ended(&mut self, error: io::Error) -> RedisError {
        match self.last_error.take() {
            Some(last) => io::Error::new(error.kind(), format!("{error}, after the reply {last:?}")).into(),
            None => error.into(),
        }
    }

    /// Writes the queued commands. Returns `Pending` when all are written or the socket accepts no
    /// more, and `Ready` only with an error.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            if !self.writing.has_remaining() {
                // Flush before the next batch. A TLS stream buffers the bytes that the socket did
                // not accept, and would not send them by itself.
                if !self.is_flushed
                    && let Err(error) = ready!(Pin::new(&mut self.stream).poll_flush(cx))
                {
                    return Poll::Ready(error);
                }
                self.is_flushed = true;
                let mut queue = self.shared.queue.lock();
                if queue.commands.is_empty() {
                    self.has_yielded = false;
                    return Poll::Pending;
                }
                if self.waiting.len() >= BUSY && !self.has_yielded && !queue.is_full() {
                    self.has_yielded = true;
                    drop(queue);
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                self.has_yielded = false;
                self.writing.set_position(0);
                self.writing.get_mut().clear();
                std::mem::swap(self.writing.get_mut(), &mut queue.commands);
                if self.waiting.is_empty() {
                    std::mem::swap(&mut self.waiting, &mut queue.waiting);
                } else {
                    self.waiting.append(&mut queue.waiting);
                }
                queue.unanswered = self.waiting.len();
                drop(queue);
                self.keep_ticking(cx);
            }
            match ready!(poll_write_buf(Pin::new(&mut self.stream), cx, &mut self.writing)) {
                Ok(0) => return Poll::Ready(io::ErrorKind::WriteZero.into()),
                Ok(_) => self.is_flushed = false,
                Err(error) => return Poll::Ready(error),
            }
        }
    }

    /// Keeps a short dummy timer running, purely as an optimisation. Whenever a new timer expires
    /// before all existing ones, tokio has to wake its timer thread, at the cost of one system call
    /// and an extra `epoll_wait`. On a quiet connection, every request's timeout would incur that
    /// cost. The dummy timer avoids this by expiring first.
    fn keep_ticking(&mut self, cx: &mut Context<'_>) {
        if self.tick.as_ref().is_none_or(|tick| tick.is_elapsed()) {
            let mut tick = Box::pin(sleep(DUMMY_TIMER_PERIOD));
            // Poll the timer once to start it. `unconstrained` is needed, because tokio would not
            // start the timer if this task has used up its cooperative budget.
            let _ = unconstrained(tick.as_mut()).poll_unpin(cx);
            self.tick = Some(tick);
        }
    }

    fn pass_on_replies(&mut self) -> RedisResult<()> {
        while !self.read.is_empty()
            && let Some(reply) = self.parser.next(&mut self.read)?
        {
            if let Value::Push { kind, data } = reply {
                if let Some(tracking) = &self.tracking {
                    tracking.pushed(&kind, data);
                }
                continue;
            }
            self.last_error = match &reply {
                Value::ServerError(error) => Some(error.to_string()),
                _ => None,
            };
            let Some(waiting) = self.waiting.front_mut() else {
                return Err(match self.last_error {
                    Some(_) => self.closed(),
                    None => unexpected(
                        "Redis sent a reply although no command was pending: check any proxy in \
                         front of Redis",
                    ),
                });
            };
            waiting.missing -= 1;
            if waiting.missing > 0 {
                if !waiting.is_asking || waiting.missing % 2 == 0 {
                    waiting.earlier.push(reply);
                }
                continue;
            }
            if let Some(PendingReply { mut earlier, answer, .. }) = self.waiting.pop_front() {
                self.shared.answered.add_one();
                let delivered = answer.send(Ok(if earlier.is_empty() {
                    reply
                } else {
                    earlier.push(reply);
                    Value::Array(earlier)
                }));
                if delivered.is_err() {
                    *self.shared.late_reply_at.lock() = Some(Clock::system().now());
                }
            }
        }
        Ok(())
    }
}

fn closed(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, reason)
}

fn unexpected(what: &'static str) -> RedisError {
    (redis::ErrorKind::Parse, what).into()
}
