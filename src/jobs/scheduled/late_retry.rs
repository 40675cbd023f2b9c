//! Stops a retry that began after its tick's window, so that the next tick starts on time.
//!
//! Such a retry can begin at any time of the period, so no `max_hold` ends it early enough. The time
//! after which no retry starts is therefore also the time at which a running one is stopped.

use std::future::pending;
use std::time::Duration;

use tokio::time::sleep;

use super::job::Job;
use super::ticker::READ_EVERY;
use crate::error::LostReason;
use crate::jobs::schedule::Tick;
use crate::lock::{HeldLock, Locker};
use crate::telemetry::{Details, Event, JobMetrics};

/// A try that began after its window.
///
/// Only the lease of the job's `key` is ended. Work that ignores the loss, with `OnLost::Notify`, keeps
/// the tick's mark, so the next tick waits for it instead of overlapping.
pub(super) struct LateRetry {
    tick: Tick,
    key: HeldLock,
    locker: Locker,
    metrics: JobMetrics,
}

impl Job {
    /// Returns `None` unless a try of `tick` that starts now is late, and another tick follows.
    pub(super) fn late_retry(&self, tick: &Tick, key: &HeldLock) -> Option<LateRetry> {
        let is_late = tick.window < tick.retry_window && tick.age(self.locker.wall_time()) >= tick.window;
        (is_late && tick.period.is_some()).then(|| LateRetry {
            tick: *tick,
            key: key.watch(),
            locker: self.locker.clone(),
            metrics: self.metrics.clone(),
        })
    }
}

impl LateRetry {
    /// Awaits `run`, and ends the job's lock in time for the next tick.
    pub(super) async fn limit<T>(self, run: impl Future<Output = T>) -> T {
        let output = tokio::select! {
            biased;
            never = self.stop_in_time() => never,
            output = run => output,
        };
        // Detached work or a moved handle keeps the lock after the run has returned.
        if self.key.hold().is_shared() {
            self.key.hold().limit_to(self.time_left());
        }
        output
    }

    fn time_left(&self) -> Duration {
        self.tick.retry_window.saturating_sub(self.tick.age(self.locker.wall_time()))
    }

    async fn stop_in_time<T>(&self) -> T {
        let longest_sleep = if self.locker.can_wall_time_jump() { READ_EVERY } else { Duration::MAX };
        while !self.time_left().is_zero() {
            sleep(self.time_left().min(longest_sleep)).await;
        }
        self.metrics.write(Event::RetryStopped, Details::of_tick(self.tick.due));
        self.key.hold().lose(LostReason::MaxHold);
        pending().await
    }
}
