//! Limits the rate of log lines.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Clock, Moment};

/// Logs the first `burst` events of each period and counts the rest as suppressed.
#[derive(Debug)]
pub(crate) struct Throttle {
    burst: u32,
    period: Duration,
    clock: Clock,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    end: Moment,
    logged: u32,
    suppressed: u64,
}

impl Throttle {
    pub(crate) fn new(burst: u32, period: Duration, clock: &Clock) -> Self {
        let window = Mutex::new(Window { end: Moment::ORIGIN, logged: 0, suppressed: 0 });
        Self { burst, period, clock: clock.clone(), window }
    }

    /// A new throttle with the same rate.
    pub(crate) fn with_same_rate(&self) -> Self {
        Self::new(self.burst, self.period, &self.clock)
    }

    /// Calls `log` and returns `true`, unless the rate limit has been reached. `log` receives the
    /// number of events suppressed since the last logged line, or `None` if there were none.
    pub(crate) fn log(&self, log: impl FnOnce(Option<u64>)) -> bool {
        let Some(suppressed) = self.admit() else { return false };
        contain_panic(|| log((suppressed > 0).then_some(suppressed)));
        true
    }

    /// Ends the current period early, so that the next event is logged.
    pub(crate) fn restart(&self) {
        self.window.lock().end = Moment::ORIGIN;
    }

    /// Like [`restart`](Self::restart), if the current period began before `moment`.
    pub(crate) fn restart_if_before(&self, moment: Moment) {
        let mut window = self.window.lock();
        if window.end < moment + self.period {
            window.end = Moment::ORIGIN;
        }
    }

    fn admit(&self) -> Option<u64> {
        let now = self.clock.now();
        let mut window = self.window.lock();
        if now >= window.end {
            window.end = now + self.period;
            window.logged = 0;
        }
        if window.logged < self.burst {
            window.logged += 1;
            Some(std::mem::take(&mut window.suppressed))
        } else {
            window.suppressed += 1;
            None
        }
    }
}

/// Runs `call` and ignores any panic. Use this around calls to the application's subscriber or
/// recorder: if either panics, for example on a full disk, locks must still be renewed and
/// released.
pub(crate) fn contain_panic(call: impl FnOnce()) {
    let _ = catch_unwind(AssertUnwindSafe(call));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttled_log_events_are_reported_as_a_count_in_the_next_log_line() {
        tokio::time::advance(Duration::from_secs(1)).await;
        let period = Duration::from_secs(10);
        let throttle = Throttle::new(3, period, &Clock::tokio());
        // `log` catches panics, so an assertion in its closure could not fail the test.
        let mut lines = Vec::new();
        let mut log = || throttle.log(|suppressed| lines.push(suppressed));
        assert_eq!((0..10_000).filter(|_| log()).count(), 3);
        tokio::time::advance(period).await;
        assert!(log());
        assert!(log());
        assert_eq!(lines, [None, None, None, Some(9_997), None]);
    }

    #[tokio::test]
    async fn panic_while_logging_does_not_reach_the_caller() {
        let throttle = Throttle::new(1, Duration::from_secs(10), &Clock::tokio());
        assert!(throttle.log(|_| panic!("the log file cannot be written")));
    }
}
