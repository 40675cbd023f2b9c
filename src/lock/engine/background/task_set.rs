//! A task set for store commands that keeps slow commands from delaying the rest.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

/// How many slow tasks may run without counting against the caller's concurrency limit. At about
/// 3 KB per task, this caps their memory at 24 MB.
const MAX_SLOW: usize = 8_192;
/// The number of slow tasks at which the set is considered congested. Beyond `MAX_SLOW`, additional
/// slow tasks keep counting against the caller's concurrency limit and delay new tasks.
pub(super) const CONGESTED: usize = MAX_SLOW / 2;

/// A set of tasks in two groups. The caller limits how many *quick* tasks run at a time. A task
/// that runs for longer than `slow_after` becomes *slow*, and no longer counts against that limit.
///
/// Slow tasks are usually stuck on an unresponsive server. If they counted against the limit,
/// commands to one dead cluster node could fill every slot and block commands to the healthy nodes.
pub(super) struct TaskSet<T> {
    slow_after: Duration,
    /// A task that turns out to be slow returns its unfinished future, which then continues in
    /// `slow`.
    quick: JoinSet<Result<T, BoxFuture<'static, T>>>,
    slow: JoinSet<T>,
}

impl<T: Send + 'static> TaskSet<T> {
    pub(super) fn new(slow_after: Duration) -> Self {
        Self { slow_after, quick: JoinSet::new(), slow: JoinSet::new() }
    }

    pub(super) fn start(&mut self, mut task: BoxFuture<'static, T>) {
        let slow_after = self.slow_after;
        self.quick.spawn(async move { timeout(slow_after, &mut task).await.map_err(|_| task) });
    }

    /// Starts a task that is expected to take a long time. It does not count against the
    /// concurrency limit.
    pub(super) fn start_slow(&mut self, task: BoxFuture<'static, T>) {
        self.slow.spawn(task);
    }

    /// Waits until a task finishes or is reclassified as slow. Returns the task's output, if any.
    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Option<T> {
        tokio::select! {
            Some(ended) = self.quick.join_next() => self.ended(ended),
            Some(ended) = self.slow.join_next() => ended.ok(),
            else => None,
        }
    }

    /// Like [`next`](Self::next), but collects all finished quick tasks without waiting, and
    /// discards their results.
    pub(super) fn forget_ended(&mut self) {
        while let Some(ended) = self.quick.try_join_next() {
            drop(self.ended(ended));
        }
    }

    fn ended(&mut self, ended: Result<Result<T, BoxFuture<'static, T>>, JoinError>) -> Option<T> {
        let slow = match ended.ok()? {
            Ok(result) => return Some(result),
            Err(slow) => slow,
        };
        if self.slow.len() < MAX_SLOW {
            self.slow.spawn(slow);
        } else {
            self.quick.spawn(slow.map(Ok));
        }
        None
    }

    /// Whether so many tasks are slow that they may soon delay others.
    pub(super) fn is_congested(&self) -> bool {
        self.slow.len() >= CONGESTED
    }

    /// The number of running tasks that count against the caller's limit.
    pub(super) fn quick(&self) -> usize {
        self.quick.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.quick.is_empty() && self.slow.is_empty()
    }
}
