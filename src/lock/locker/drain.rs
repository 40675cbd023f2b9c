//! Graceful shutdown: [`Locker::drain`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Locker;
use crate::lock::work::Hold;
use crate::log;
use crate::telemetry::{Details, Event};

/// How long a drain waits before logging the locks that are holding it up. Most requests finish
/// sooner.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of pending releases that a drain logs. During an outage, thousands can be
/// pending for the same reason.
const MAX_LOGGED: usize = 5;
/// After a drain times out, it signals the remaining work to stop at this interval. A single signal
/// could miss a lock that is granted later, or a response stream that is in the middle of a poll.
const READ_EVERY: Duration = Duration::from_millis(50);
/// How long a timed-out drain gives the remaining work to reach an await point and be cancelled.
/// The drain allows an additional two command timeouts for releasing the locks.
const TO_STOP: Duration = Duration::from_millis(500);

impl Locker {
    /// Refuses new work, and waits until all locks are released. **It does not wait for what follows a
    /// lock,** such as a response, or the acknowledgement of a queue's item. A server or a worker therefore
    /// needs [`serve_until`](Self::serve_until). Call `drain` in tests, commands and actix-web, and for a second
    /// locker, before the process exits.
    ///
    /// 1. New work gets [`ShuttingDown`](crate::AcquireError::ShuttingDown), even if it is already
    ///    waiting for its first lock. A [leader](Self::run_as_leader) is asked to return.
    /// 2. Work that already holds one of this locker's locks continues, and may acquire more. The
    ///    drain returns once all locks are released. If none are held, it returns immediately, even
    ///    while the store is down.
    /// 3. After `limit`, the remaining work is stopped as if its lock were lost, with
    ///    [`LostReason::Drained`](crate::LostReason::Drained), and its locks are
    ///    [left to expire](crate::guide::guarantees#how-work-ends). That takes at most 0.5 s and two `command_timeout`s.
    ///
    /// If the process exits during a stall of the store, its late attempts can still keep their locks
    /// for the TTL, as after a crash. So can an attempt that reaches the store more than about 5 s
    /// after its connection closed.
    ///
    /// The drain logs the locks that it is waiting for, and its outcome.
    ///
    /// The work that may acquire more locks is a handler behind a lock layer (including its
    /// response body), or a future run by [`with_lock`](Self::with_lock),
    /// [`HeldLock::run`](crate::HeldLock::run) or a similar method. Owning a guard or a moved
    /// `HeldLock` is not enough: wrap such code in `HeldLock::run`.
    ///
    /// Step 3 cannot stop work that uses [`OnLost::Notify`](crate::OnLost::Notify), merely owns a
    /// guard, or blocks its thread. The locks held by such work are logged, reported as
    /// [`unfinished`](ShutdownReport::unfinished), and renewed until the work finishes or the
    /// process exits. An exit leaves the locks to expire, except for work that merely owns a guard. A
    /// runtime that ends drops such a guard, which can release its lock while a write is in flight. To
    /// prevent that, call `std::process::exit` if locks are unfinished.
    ///
    /// `drain` does not track child tasks started with `spawn` or `spawn_blocking`,
    /// even those that feed a stream. To make the drain wait for such a task, move the work's
    /// [`HeldLock`](crate::HeldLock) into the task.
    ///
    /// Draining affects all clones of this locker, including those with other settings or names. Do
    /// not call `drain` while holding a lock, or it will wait for its own caller. A drained locker stays
    /// closed. To stop only the jobs of a process, give them
    /// [a locker of their own](crate::guide::deployment#bluegreen-deployments).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time, but the locker keeps rejecting new work. Call `drain`
    /// again to resume.
    pub async fn drain(&self, limit: Duration) -> ShutdownReport {
        let shutdown = &self.context.engine.shutdown;
        let locks = shutdown.tasks.len();
        log::write(move || {
            tracing::info!(
                locks,
                ?limit,
                "shutting down: locker drains its running work and refuses new work"
            )
        });
        let mut has_ended = self.refuse_and_wait(limit.min(LOG_AFTER)).await;
        if !has_ended {
            self.log_awaited();
            has_ended = self.refuse_and_wait(limit.saturating_sub(LOG_AFTER)).await;
        }
        shutdown.closed.cancel();
        let report =
            if has_ended { ShutdownReport { unfinished: 0, stopped: 0 } } else { self.stop_work().await };
        log::write(move || match report {
            ShutdownReport { unfinished: 0, stopped: 0 } => {
                tracing::info!(stopped = 0, "locker drained: no locks are held any more")
            }
            ShutdownReport { unfinished: 0, stopped } => {
                tracing::info!(
                    stopped,
                    "locker drained: the locks of stopped work can stay until they expire"
                )
            }
            ShutdownReport { unfinished, stopped } => {
                tracing::warn!(
                    unfinished,
                    stopped,
                    "locker not drained before the shutdown timeout: any lock that is not released at exit \
                     expires after its TTL"
                )
            }
        });
        report
    }

    /// Whether a [drain](Self::drain) has begun. [`serve_until`](Self::serve_until) starts its drain at most
    /// a tenth of its timeout after the signal.
    pub fn is_shutting_down(&self) -> bool {
        self.context.engine.shutdown.begun.is_cancelled()
    }

    /// Resolves when [`is_shutting_down`](Self::is_shutting_down) is true. The future borrows nothing, so a
    /// [stream that only reads](crate::guide::streams#streams-at-a-shutdown) can own it, as in `take_until`.
    pub fn shutting_down(&self) -> impl Future<Output = ()> + Send + use<> {
        self.context.engine.shutdown.begun.clone().cancelled_owned()
    }

    /// Returns the locks that delay a drain, including lost locks whose work is still running.
    fn awaited_holds(&self) -> impl Iterator<Item = Arc<Hold>> {
        let holders = self.context.engine.table.holders().into_iter();
        holders.filter_map(|hold| Hold::upgrade(&hold)).filter(|hold| hold.delays_drain())
    }

    fn log_awaited(&self) {
        let engine = &self.context.engine;
        for hold in self.awaited_holds() {
            hold.metrics().log().of_key(Event::DrainWaitsForWork, hold.key());
        }
        let error = engine.availability.fails_fast(engine.clock.now());
        for (lock, key) in engine.table.leftovers().into_iter().take(MAX_LOGGED) {
            let details = Details { error: error.as_ref(), ..Details::of(&key) };
            self.metrics().renamed(lock).log().write(Event::DrainWaitsForRelease, details);
        }
    }

    /// Stops all work that may still have a lock in the store, and waits until those locks are
    /// released.
    async fn stop_work(&self) -> ShutdownReport {
        let engine = &self.context.engine;
        let tasks = &engine.shutdown.tasks;
        let mut asked = HashMap::new();
        let stop = async {
            loop {
                for hold in self.awaited_holds() {
                    hold.stop();
                    asked.insert(Arc::as_ptr(&hold).addr(), hold);
                }
                if timeout(READ_EVERY, tasks.wait()).await.is_ok() {
                    return;
                }
            }
        };
        let has_ended = timeout(TO_STOP + self.settings().command_timeout() * 2, stop).await.is_ok();
        let running: Vec<_> = asked.values().filter(|hold| hold.delays_drain()).collect();
        for hold in &running {
            hold.metrics().log().of_key(Event::UsedAfterDrain, hold.key());
        }
        // Report zero unfinished locks if all were released in time. `shutdown.tasks` could
        // overcount here, because it briefly includes new requests that are about to be rejected.
        ShutdownReport {
            unfinished: if has_ended { 0 } else { tasks.len() },
            stopped: asked.len() - running.len(),
        }
    }

    /// Starts rejecting new work and waits up to `limit` for all locks to be released. Returns
    /// `false` on timeout.
    async fn refuse_and_wait(&self, limit: Duration) -> bool {
        let engine = &self.context.engine;
        // In `KeeperMode::Task`, the background task may have stopped along with its runtime.
        // Restart the task here, or the drain would wait for releases that are never sent.
        engine.background.ensure_running();
        engine.shutdown.tasks.close();
        engine.shutdown.signalled.cancel();
        engine.shutdown.begun.cancel();
        timeout(limit, engine.shutdown.tasks.wait()).await.is_ok()
    }
}

/// The result of [`Locker::drain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownReport {
    unfinished: usize,
    stopped: usize,
}

impl ShutdownReport {
    /// How many locks are still held or not confirmed as released. If the process ends, they expire
    /// after their TTL, unless their guards are dropped first. See [`Locker::drain`]. Locks of work
    /// that the drain has stopped count in [`stopped`](Self::stopped) instead.
    ///
    /// The count can also include handlers that keep running after their client disconnected
    /// ([`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd)). Such a handler is counted if it
    /// runs without a lock, or if it uses [`OnLost::Notify`](crate::OnLost::Notify).
    pub fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// The number of locks whose work was stopped when [`Locker::drain`] timed out.
    ///
    /// # Example: a last scrape
    ///
    /// Prometheus cannot scrape a server that [`Locker::serve_until`] has stopped. Spawn a server for
    /// `/metrics` outside `serve_until`, and call this before the process exits:
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::ShutdownReport;
    ///
    /// async fn wait_for_a_scrape(report: ShutdownReport, scrape_interval: Duration) {
    ///     if report.stopped() > 0 {
    ///         tokio::time::sleep(scrape_interval + Duration::from_secs(1)).await;
    ///     }
    /// }
    /// ```
    ///
    /// This final scrape lets the `TowerLockHeldLeak` alert report handlers that the shutdown
    /// cancelled. Extend the platform's [grace period](crate::guide::deployment#shutdown) to cover
    /// the sleep. In Kubernetes, use a `PodMonitor`, because a `ServiceMonitor` can miss a terminating
    /// pod.
    pub fn stopped(&self) -> usize {
        self.stopped
    }
}
