//! Decides until when a tick may be tried, which depends on whether its run has begun.

use std::time::Duration;

use crate::clock::{WallTime, from_unix_millis, unix_millis};
use crate::jobs::schedule::{Schedule, Tick};

/// The number of tries of the newest tick that this instance has seen in the record, or has made.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tries {
    pub(super) tick: u64,
    pub(super) count: u32,
}

impl Tries {
    pub(super) fn of(self, tick: &Tick) -> u32 {
        if self.tick == unix_millis(tick.due) { self.count } else { 0 }
    }

    /// How long after its due time a try of `tick` may start. A tick without a try left ends with its
    /// window too, so that it is reported as missed then.
    pub(super) fn window_of(self, tick: &Tick, schedule: &Schedule) -> Duration {
        if (1..schedule.max_tries).contains(&self.of(tick)) { tick.retry_window } else { tick.window }
    }

    /// Returns the tick if it is on `schedule`, and may be retried at `now`, after its window.
    pub(super) fn late_retry(self, schedule: &Schedule, now: WallTime) -> Option<Tick> {
        let tick = schedule.first_from(from_unix_millis(self.tick))?;
        let age = now.duration_since(tick.due).ok()?;
        (tick.window..self.window_of(&tick, schedule)).contains(&age).then_some(tick)
    }
}
