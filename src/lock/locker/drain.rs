//! Graceful shutdown: [`Locker::drain`] and [`Locker::shutdown`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Locker;
use crate::log;
use crate::telemetry::{Details, Event};

/// If a drain takes longer than this, it logs which locks it waits for. Most requests end earlier.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of pending releases that a drain logs. During an outage, thousands can be
/// pending for the same reason.
const MAX_LOGGED: usize = 5;
/// After its timeout, a drain stops all work that still holds a lock, and repeats that at this
/// interval. Once is not enough: a lock can be granted later, and a response stream cannot be
/// stopped while it is being polled.
const READ_EVERY: Duration = Duration::from_millis(50);
/// When the timeout of a drain has passed, it stops the remaining work. This is how long that work
/// gets to reach its next await, where it is dropped. The drain then waits two more command
/// timeouts for the release.
const TO_STOP: Duration = Duration::from_millis(500);

impl Locker {
    /// Shuts down gracefully: lets running work finish, and leaves no lock behind. Call it before
    /// the process exits. For a server, [`serve_until`](Self::serve_until) calls it at the right
    /// moment.
    ///
    /// 1. New work gets [`ShuttingDown`](crate::AcquireError::ShuttingDown), even if it is already
    ///    waiting for its first lock. A [leader](Self::run_as_leader) is asked to return.
    /// 2. Work that holds a lock of this locker continues, and may take more locks. This returns
    ///    when all are released: immediately if there is none, even while the store is down.
    /// 3. After `limit`, the remaining work is stopped as if its lock were lost, with
    ///    [`LostReason::Drained`](crate::LostReason::Drained), and then its locks are released.
    ///    That takes at most 0.5 s and two `command_timeout`s.
    ///
    /// The log says which locks the drain waits for, and how it ended.
    ///
    /// Work that holds a lock is: a handler behind a layer and its response body; the future of
    /// [`with_lock`](Self::with_lock), of [`HeldLock::run`](crate::HeldLock::run) or of a similar method; and a
    /// spawned task that has acquired a guard. Code in `main` that has a guard, and a task that such
    /// work spawns, count only inside `HeldLock::run`.
    ///
    /// A loss does not stop work with [`OnLost::Notify`](crate::OnLost::Notify), code that only has
    /// a guard, and code that blocks its thread. Their locks are logged, count as
    /// [`unfinished`](ShutdownReport::unfinished), and are renewed until the work or the process
    /// ends. But `drain` cannot see a task that the work started with `spawn` or `spawn_blocking`,
    /// even a task that feeds a stream: move the result of [`keep`](crate::HeldLock::keep) into it.
    ///
    /// This affects all clones of this locker, including those with other settings or names. Do not
    /// call it from work that holds a lock: it would wait for itself.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time; new work stays refused. Call it again to continue.
    pub async fn drain(&self, limit: Duration) -> ShutdownReport {
        let shutdown = &self.context.engine.shutdown;
        let locks = shutdown.tasks.len();
        log::write(move || tracing::info!(locks, ?limit, "locker drains: new work is refused"));
        let mut has_ended = self.refuse_and_wait(limit.min(LOG_AFTER)).await;
        if !has_ended {
            self.log_awaited();
            has_ended = self.refuse_and_wait(limit.saturating_sub(LOG_AFTER)).await;
        }
        shutdown.closed.cancel();
        let report =
            if has_ended { ShutdownReport { unfinished: 0, stopped: 0 } } else { self.stop_work().await };
        log::write(move || match report {
            ShutdownReport { unfinished: 0, stopped } => {
                tracing::info!(stopped, "locker drained: no lock is left")
            }
            ShutdownReport { unfinished, stopped } => {
                tracing::warn!(
                    unfinished,
                    stopped,
                    "locker not drained: the locks that are left expire after their ttl"
                )
            }
        });
        report
    }

    fn log_awaited(&self) {
        let engine = &self.context.engine;
        for hold in engine.holds().filter(|hold| hold.delays_drain()) {
            hold.context().metrics.log().of_key(Event::DrainWaitsForWork, hold.key());
        }
        let error = engine.availability.fails_fast(engine.clock.now());
        for (lock, key) in engine.table.detached().into_iter().take(MAX_LOGGED) {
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
                for hold in engine.holds().filter(|hold| hold.delays_drain()) {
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
            hold.context().metrics.log().of_key(Event::UsedAfterDrain, hold.key());
        }
        // Report zero unfinished locks if all were released in time. `shutdown.tasks` could
        // overcount here, because it briefly includes new requests that are about to be rejected.
        ShutdownReport {
            unfinished: if has_ended { 0 } else { tasks.len() },
            stopped: asked.len() - running.len(),
        }
    }

    /// Refuses all acquisitions, including those that are already waiting, and waits for up to
    /// `limit` until all locks are released. A [leader](Self::run_as_leader) is asked to return.
    ///
    /// **To end a process, prefer [`drain`](Self::drain).** After `shutdown`, a running job cannot
    /// take its next lock, and nothing is stopped at the timeout: those locks are renewed as long
    /// as the process runs, and then stay for their TTL.
    ///
    /// This affects all clones of this locker, including those with other settings or names.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time; acquisitions stay refused. Call it again to continue waiting.
    pub async fn shutdown(&self, limit: Duration) -> ShutdownReport {
        let engine = &self.context.engine;
        engine.shutdown.tasks.close();
        engine.shutdown.closed.cancel();
        // Report zero unfinished locks if all were released in time. `shutdown.tasks` could
        // overcount here, because it briefly includes new requests that are about to be rejected.
        let unfinished = if self.refuse_and_wait(limit).await { 0 } else { engine.shutdown.tasks.len() };
        ShutdownReport { unfinished, stopped: 0 }
    }

    /// Returns whether all locks were released within `limit`.
    async fn refuse_and_wait(&self, limit: Duration) -> bool {
        let engine = &self.context.engine;
        // In `KeeperMode::Task`, the background task stops when its runtime ends. This call
        // restarts it on the current runtime, because the releases that the drain waits for would
        // otherwise not be sent.
        engine.background.ensure_running();
        engine.shutdown.tasks.close();
        engine.shutdown.signalled.cancel();
        engine.shutdown.begun.cancel();
        timeout(limit, engine.shutdown.tasks.wait()).await.is_ok()
    }
}

/// The result of [`Locker::drain`] and [`Locker::shutdown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownReport {
    unfinished: usize,
    stopped: usize,
}

impl ShutdownReport {
    /// How many locks are still held or not confirmed as released. If the process ends, they expire
    /// after their TTL.
    ///
    /// The count includes handlers still running after their client disconnected
    /// ([`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd)), if they hold no lock or are
    /// configured to continue after losing it ([`OnLost::Notify`](crate::OnLost::Notify)).
    pub fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// The number of locks whose work was stopped when [`Locker::drain`] timed out.
    pub fn stopped(&self) -> usize {
        self.stopped
    }
}
