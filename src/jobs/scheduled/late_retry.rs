//! Stops a retry that began after its tick's window, so that the next tick starts on time.
//!
//! Such a retry can begin at any time of the period, so no `max_hold` ends it early enough. The time
//! after which no retry starts is therefore also the time at which a running one is stopped.

use std::future::pending;

use tokio::time::sleep;

use super::job::Job;
use super::ticker::READ_EVERY;
use crate::error::LostReason;
use crate::jobs::schedule::Tick;
use crate::lock::HeldLock;
use crate::telemetry::{Details, Event};

impl Job {
    /// Returns a future to poll alongside the try of `tick` that starts now. The future never ends.
    ///
    /// The future ends only the lease of the job's `key`. Work that ignores the loss, with
    /// `OnLost::Notify`, keeps the tick's mark, so the next tick waits for it instead of overlapping.
    pub(super) fn stop_if_late<T>(&self, tick: &Tick, key: &HeldLock) -> impl Future<Output = T> + use<T> {
        let (clock, metrics) = (self.locker.context.engine.clock.clone(), self.metrics.clone());
        let (tick, key) = (*tick, key.clone());
        let is_late = tick.window < tick.retry_window && tick.age(clock.wall_time()) >= tick.window;
        async move {
            if is_late && tick.period.is_some() {
                let left = || tick.retry_window.saturating_sub(tick.age(clock.wall_time()));
                while !left().is_zero() {
                    sleep(if clock.can_be_set() { left().min(READ_EVERY) } else { left() }).await;
                }
                metrics.write(Event::RetryStopped, Details::of_tick(tick.due));
                key.hold().lose(LostReason::MaxHold);
            }
            pending().await
        }
    }
}
