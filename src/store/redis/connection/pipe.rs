//! One connection that many tasks share. Commands are written in the order in which they are sent, many at a time, and each
//! task gets its replies.
//!
//! The `redis` crate has the same kind of connection. This one does less for each command: it has no channel between tasks and no
//! parser state on the heap. That saves about a quarter of the instructions of a request, and bounds the size of replies.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use redis::{RedisError, RedisResult, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tokio_util::task::AbortOnDropHandle;

use super::silence::{AnswerCount, Silence};
use super::task::spawn;
use super::tracking::Tracking;
use crate::store::redis::protocol::parser::Parser;

/// Bytes that are reserved for replies: enough for those to a few hundred commands in one read.
const READ: usize = 8 * 1024;

/// More than a server answers within any time limit. Without a bound, a server that never answers costs ever more memory.
const MAX_PENDING: usize = 1 << 18;

/// With so many commands under way, others follow soon. So it is better to wait for them than to write at once.
const BUSY: usize = 4;

/// Less than half of the usual time limit of a command.
const TICK: Duration = Duration::from_millis(200);

const RUNTIME_ENDED: &str = "the runtime of the connection has ended";

/// Closes the connection when it is dropped.
pub(crate) struct Pipe {
    shared: Arc<Shared>,
    driver: AbortOnDropHandle<()>,
    writer: Weak<Mutex<dyn Writer>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    driver: AtomicWaker,
    answered: AnswerCount,
}

#[derive(Default)]
struct Queue {
    /// Commands that are not written yet.
    commands: Vec<u8>,
    /// The tasks that have sent them, in the same order.
    waiting: VecDeque<PendingReply>,
    /// How many tasks waited for replies to earlier commands at the last write.
    unanswered: usize,
    /// Why the connection was closed.
    closed: Option<RedisError>,
    /// How many requests were accepted so far.
    sent: u64,
}

/// A task that waits for replies.
struct PendingReply {
    missing: usize,
    /// Every other reply belongs to `ASKING`.
    is_asking: bool,
    /// The reply to the first of two commands.
    first: Option<Value>,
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

    /// Whether it has noticed that the connection was closed. No command is sent then.
    pub(crate) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    /// Why it was closed, if it was.
    pub(crate) fn closed(&self) -> Option<RedisError> {
        self.shared.queue.lock().closed.clone()
    }

    /// The silence from now on. `None` if no request waits for its reply.
    pub(super) fn silence(&self) -> Option<Silence> {
        let sent = self.shared.queue.lock().sent;
        let answered = self.shared.answered.get();
        (answered < sent).then(|| Silence::new(&self.shared.answered, answered))
    }

    /// Sends the commands that `write` appends, in one write. It returns how many there are. The future returns the reply, or an
    /// array of two replies, without those to `ASKING`.
    pub(crate) fn send(&self, is_asking: bool, write: impl FnOnce(&mut Vec<u8>) -> usize) -> Replies {
        let (answer, answered) = oneshot::channel();
        // Only the first command after the driver's last look has to wake it.
        let is_first = self.shared.queue.lock().push(is_asking, write, answer);
        let is_written = || self.writer.upgrade()?.try_lock()?.write_if_idle();
        if is_first && is_written().is_none() {
            self.shared.driver.wake();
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

impl Queue {
    /// Whether the driver has to be woken.
    fn push(&mut self, is_asking: bool, write: impl FnOnce(&mut Vec<u8>) -> usize, answer: Answer) -> bool {
        if let Some(reason) = &self.closed {
            let _ = answer.send(Err(reason.clone()));
            return false;
        }
        if self.unanswered + self.waiting.len() >= MAX_PENDING {
            let error = io::Error::new(io::ErrorKind::TimedOut, "too many commands wait for an answer");
            let _ = answer.send(Err(error.into()));
            return false;
        }
        let wakes = self.commands.is_empty();
        self.sent += 1;
        let missing = write(&mut self.commands);
        self.waiting.push_back(PendingReply { missing, is_asking, first: None, answer });
        wakes
    }
}

/// The task that writes and reads.
struct Driver<S> {
    shared: Arc<Shared>,
    stream: S,
    writing: io::Cursor<Vec<u8>>,
    /// It has let other tasks run, so that their commands are part of the next write.
    has_yielded: bool,
    /// In the order of their commands, which are written.
    waiting: VecDeque<PendingReply>,
    read: BytesMut,
    parser: Parser,
    /// The last reply, if it was an error. A server that refuses a connection sends one before it closes it.
    last_error: Option<String>,
    tick: Option<Pin<Box<Sleep>>>,
    /// Of its task, while callers may write.
    waker: Option<Waker>,
    tracking: Option<Arc<Tracking>>,
    is_flushed: bool,
    /// Of a write in the task of a caller. Nothing is written after it, because TLS would repeat bytes.
    write_error: Option<io::Error>,
}

impl Shared {
    /// Ends all commands with an error, and those that are sent later. The first reason counts.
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

/// A driver, whatever its stream is.
trait Writer: Send {
    /// Writes the queued commands in the caller's task, which saves waking that of the connection.
    /// `None` if that task has to run: to collect more commands under load, or to report an error.
    fn write_if_idle(&mut self) -> Option<()>;
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Writer for Driver<S> {
    fn write_if_idle(&mut self) -> Option<()> {
        let waker = self.waker.take_if(|_| self.waiting.is_empty())?;
        // If the socket takes only a part, the task of the connection is woken for the rest.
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

    /// Ready when the connection cannot be used any more, with the reason.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RedisError> {
        // Before the first look at the queue, so that no command is missed.
        self.shared.driver.register(cx.waker());
        let written = self.write_error.take().map_or_else(|| self.poll_write(cx), Poll::Ready);
        // Also after an error, because replies may have arrived before the connection was closed.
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
                // Few servers end TLS before they close the connection.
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

    /// Pending when everything is written, or as much as the connection accepts.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            if !self.writing.has_remaining() {
                // TLS keeps what the socket did not accept.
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
                if self.waiting.len() >= BUSY && !std::mem::replace(&mut self.has_yielded, true) {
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

    /// Has a timer that ends before the time limits of the commands. Without one, tokio wakes a thread for the first limit after
    /// each pause: at one connection, that is one system call and one `epoll_wait` more for each request.
    fn keep_ticking(&mut self, cx: &mut Context<'_>) {
        if self.tick.as_ref().is_none_or(|tick| tick.is_elapsed()) {
            let mut tick = Box::pin(sleep(TICK));
            // Without a budget, the task would not start the timer.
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
                    None => unexpected("a reply without a command"),
                });
            };
            waiting.missing -= 1;
            if waiting.missing > 0 {
                if !waiting.is_asking || waiting.missing % 2 == 0 {
                    waiting.first = Some(reply);
                }
                continue;
            }
            if let Some(PendingReply { first, answer, .. }) = self.waiting.pop_front() {
                self.shared.answered.add_one();
                let _ = answer.send(Ok(match first {
                    Some(first) => Value::Array(vec![first, reply]),
                    None => reply,
                }));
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
