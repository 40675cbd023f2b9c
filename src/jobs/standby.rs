//! A standby: a leader candidate or scheduled job that waits for another process to release a lock.
//!
//! A standby sends commands so rarely that its connection counts as idle, and the store does not
//! treat a closed idle connection as a sign of a failover. After a failover, the standby could thus
//! acquire the lost lock while the old holder is still working. To prevent that, **a standby that
//! acquires the lock on a connection first used after it began waiting always waits for the start
//! delay.** Other calls are not delayed.

use std::sync::OnceLock;
use std::time::Duration;

use crate::clock::{Clock, Moment};
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::{AcquireOptions, LockGuard, Locker, ProvisionalLocks, until_vacant};

pub(super) struct Standby {
    locker: Locker,
    key: LockKey,
    /// When this call first waited for the lock. The store compares this timestamp with the age of
    /// its connections, so it is read from the system clock, not the locker's.
    found_held_at: OnceLock<Moment>,
}

impl Standby {
    pub(super) fn new(locker: &Locker, key: &LockKey) -> Self {
        Self { locker: locker.clone(), key: key.clone(), found_held_at: OnceLock::new() }
    }

    /// Acquires the lock, and returns when its work may start.
    pub(super) async fn acquire(&self, mut options: AcquireOptions) -> Result<LockGuard, AcquireError> {
        let context = &self.locker.context;
        loop {
            let guard = self.locker.run_acquisition(&self.key, options).await?;
            let delay = self.delay_of(&guard);
            if delay.is_zero() {
                return Ok(guard);
            }
            context.note_delay(guard.held().key(), delay);
            match ProvisionalLocks::after_delay(context, &options, guard, delay).await {
                Ok(guard) => return Ok(guard),
                Err(interruption) => options.restart(interruption, context.engine.clock.now())?,
            }
        }
    }

    /// Returns when the lock may be free, see [`until_vacant`].
    pub(super) async fn until_vacant(&self, pause: Duration) {
        self.found_held();
        until_vacant(&self.locker.context, &self.key, pause).await;
    }

    /// Notes that another process holds the lock now.
    pub(super) fn found_held(&self) {
        self.found_held_at.get_or_init(|| Clock::system().now());
    }

    fn delay_of(&self, guard: &LockGuard) -> Duration {
        match (&self.locker.context.engine.monitor, self.found_held_at.get().copied()) {
            (Some(monitor), Some(at)) => monitor.standby_start_delay(at, guard.held().hold().attempts()),
            _ => Duration::ZERO,
        }
    }
}
