//! The end of a process: [`Locker::drain`] and [`Locker::shutdown`].

use std::time::Duration;

use tokio::time::timeout;

use super::Locker;
use crate::lock::hold::Hold;

/// How often a drain looks for locks after its limit. An attempt can be under way at that moment.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// For work to stop, in addition to the time of two commands.
const TO_STOP: Duration = Duration::from_millis(500);

impl Locker {
    /// Lets the work that has begun end, and leaves no lock behind. Call it when the process is to end; the
    /// [guide](crate::guide::layers#shut-down) has the code for a server.
    ///
    /// 1. New work gets [`ShuttingDown`](crate::AcquireError::ShuttingDown), also if it waits for its first lock
    ///    already. A [leader](Self::run_as_leader) is asked to return.
    /// 2. Work that holds a lock of this locker continues, and may take further locks. This returns when all
    ///    are released.
    /// 3. After `limit`, the remaining work is stopped as by a loss, with
    ///    [`LostReason::Drained`](crate::LostReason::Drained), and then its locks are released. That takes at
    ///    most 0.5 s and two `command_timeout`s.
    ///
    /// Work that holds a lock is: a handler behind a layer and its response body; the future of
    /// [`with_lock`](Self::with_lock), of [`HeldLock::run`](crate::HeldLock::run) or of a similar method; and a
    /// spawned task that has acquired a guard. Code in `main` that has a guard, and a task that such
    /// work spawns, count only inside `HeldLock::run`.
    ///
    /// A loss does not stop work with [`OnLost::Notify`](crate::OnLost::Notify), code that only has a guard, and
    /// code that blocks its thread. Their locks are logged, count as [`unfinished`](ShutdownReport::unfinished),
    /// and are renewed until the work or the process ends. But `drain` cannot see what work has started with `spawn` or
    /// `spawn_blocking`, also to feed a stream: move the result of [`keep`](crate::HeldLock::keep) into it.
    ///
    /// This concerns all clones of this locker, also those with other settings or names. Do not call it from work
    /// that holds a lock: it would wait for itself.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time; new work stays refused. Call it again to continue.
    pub async fn drain(&self, limit: Duration) -> ShutdownReport {
        let engine = &self.context.engine;
        self.metrics().draining(engine.tasks.len(), limit);
        let has_ended = self.refuse_and_wait(limit).await;
        engine.closed.cancel();
        if has_ended {
            return ShutdownReport { unfinished: 0, stopped: 0 };
        }
        let mut stopped = Vec::new();
        let stop = async {
            loop {
                stopped.extend(engine.holds().filter(Hold::stop));
                if timeout(LOOK_EVERY, engine.tasks.wait()).await.is_ok() {
                    return;
                }
                stopped.iter().for_each(|hold| _ = hold.is_still_used());
            }
        };
        let has_ended = timeout(TO_STOP + self.settings().command_timeout() * 2, stop).await.is_ok();
        let used = stopped.iter().filter(|hold| hold.is_still_used());
        let used = used.inspect(|hold| hold.context().metrics.still_used_after_drain(hold.key())).count();
        ShutdownReport {
            unfinished: if has_ended { 0 } else { engine.tasks.len() },
            stopped: stopped.len() - used,
        }
    }

    /// Refuses all acquisitions, ends those that wait, and waits for up to `limit` until all locks are released. A
    /// [leader](Self::run_as_leader) is asked to return.
    ///
    /// **To end a process, prefer [`drain`](Self::drain).** After `shutdown`, a running job cannot take its next lock, and
    /// nothing is stopped at the limit: those locks are renewed as long as the process runs, and then stay for their ttl.
    ///
    /// This concerns all clones of this locker, also those with other settings or names.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time; acquisitions stay refused. Call it again to continue waiting.
    pub async fn shutdown(&self, limit: Duration) -> ShutdownReport {
        let engine = &self.context.engine;
        engine.tasks.close();
        engine.closed.cancel();
        // When it has ended, there may be acquisitions that are being refused.
        let unfinished = if self.refuse_and_wait(limit).await { 0 } else { engine.tasks.len() };
        ShutdownReport { unfinished, stopped: 0 }
    }

    /// Returns whether all locks were released within `limit`.
    async fn refuse_and_wait(&self, limit: Duration) -> bool {
        let engine = &self.context.engine;
        // A release may be waiting because its runtime has ended.
        engine.keeper.ensure_running();
        engine.tasks.close();
        engine.shutdown.cancel();
        timeout(limit, engine.tasks.wait()).await.is_ok()
    }
}

/// The result of [`Locker::drain`] and [`Locker::shutdown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownReport {
    unfinished: usize,
    stopped: usize,
}

impl ShutdownReport {
    /// How many locks are still held or not confirmed as released. If the process ends, they expire after their ttl.
    ///
    /// A handler that continues without its client ([`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd)) also counts if it
    /// runs without a lock or would continue without it ([`OnLost::Notify`](crate::OnLost::Notify)).
    pub fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// Of how many locks [`Locker::drain`] has stopped the work at its limit.
    pub fn stopped(&self) -> usize {
        self.stopped
    }
}
