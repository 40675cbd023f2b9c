//! Isolates this crate from the application's log subscriber, which may block or panic.
//!
//! The lock renewal thread never calls the subscriber, because locks would expire if the call
//! blocked. Its log lines are instead queued for a separate writer thread, which exists only while
//! there are lines to write.

use std::any::Any;
use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::Mutex;

/// The maximum number of lines queued for the writer thread. Additional lines are dropped, which
/// limits memory use to tens of megabytes if the subscriber blocks.
const MAX_WAITING: usize = 100_000;
/// How long the writer thread waits for more lines before exiting. This avoids spawning a new
/// thread for each line in a burst.
const WRITER_IDLE_TIMEOUT: Duration = Duration::from_millis(5);

struct Lines {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    has_writer: bool,
}

static LINES: Mutex<Lines> = Mutex::new(Lines { waiting: VecDeque::new(), has_writer: false });

thread_local! {
    static MUST_NOT_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// Makes all later [`write()`] calls on this thread queue their lines for the writer thread.
pub(crate) fn never_block_this_thread() {
    MUST_NOT_BLOCK.set(true);
}

/// Calls `log` immediately, or queues it for the writer thread if this thread must not block. A
/// panic in `log` does not reach the caller.
pub(crate) fn write(log: impl FnOnce() + Send + 'static) {
    if !MUST_NOT_BLOCK.get() {
        return drop(catch_unwind(AssertUnwindSafe(log)));
    }
    let mut lines = LINES.lock();
    if lines.waiting.len() < MAX_WAITING {
        lines.waiting.push_back(Box::new(log));
    }
    if !lines.has_writer {
        let writer = std::thread::Builder::new().name("tower-lock-log".to_owned());
        lines.has_writer = writer.spawn(write_all).is_ok();
    }
}

fn write_all() {
    loop {
        let mut lines = LINES.lock();
        let waiting = std::mem::take(&mut lines.waiting);
        if waiting.is_empty() {
            lines.has_writer = false;
            return;
        }
        drop(lines);
        waiting.into_iter().for_each(write);
        std::thread::sleep(WRITER_IDLE_TIMEOUT);
    }
}

/// The message of a caught panic, if it has one.
pub(crate) fn text_of_panic(panic: &(dyn Any + Send)) -> Option<&str> {
    panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref().map(String::as_str))
}
