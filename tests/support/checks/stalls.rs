//! Measures for how long the machine keeps a test from running.
//!
//! `guide/guarantees.md` excepts paused and overloaded processes from some promises. A test may
//! repeat a round that broke such a promise only if it measured the pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::eventually::ms;
use crate::running::Running;

/// A holder that is paused for this long can overlap with the next holder after a failover. The
/// holder needs the other half of the 0.5 s delay to find the new server.
pub const PAUSED_HOLDER: Duration = ms(250);
/// A waiter that is paused for this long can lose its turn. The lock is reserved for 50 ms, in which
/// the waiter has to learn of the release and to send its attempt.
pub const OVERLOADED_WAITER: Duration = ms(25);

/// Watches the runtime of the test until it is dropped.
pub struct Stalls {
    ticks: Arc<Mutex<Ticks>>,
    _ticking: Running<()>,
}

struct Ticks {
    last: Instant,
    longest_gap: Duration,
}

impl Ticks {
    fn tick(&mut self) {
        self.longest_gap = self.longest_gap.max(self.last.elapsed());
        self.last = Instant::now();
    }
}

impl Stalls {
    /// Call this directly before the part that a stall can break, so that a stall during the setup
    /// excuses nothing.
    pub fn measure() -> Self {
        let ticks = Arc::new(Mutex::new(Ticks { last: Instant::now(), longest_gap: Duration::ZERO }));
        let shared = Arc::clone(&ticks);
        let _ticking = Running::start(async move {
            loop {
                tokio::time::sleep(ms(2)).await;
                shared.lock().tick();
            }
        });
        Self { ticks, _ticking }
    }

    /// Returns the error that starts another round, if a stall of at least `limit` explains `fault`.
    ///
    /// # Panics
    ///
    /// If there was no such stall.
    #[track_caller]
    pub fn excuse(&self, limit: Duration, fault: &str) -> String {
        let mut ticks = self.ticks.lock();
        ticks.tick();
        let stall = ticks.longest_gap;
        assert!(stall >= limit, "{fault}, although the longest stall was only {stall:?}");
        format!("{fault}, after a stall of {stall:?}")
    }
}
