//! A standby: a leader candidate or a job that waits for another process to release a lock.
//!
//! A Redis failover can lose a lock while its holder is still working. When a connection closes,
//! the store therefore suspects a failover, and makes new holders wait until the old holder has had
//! time to stop. This wait is the *start delay*.
//!
//! The store does not suspect a failover when an idle connection closes. A standby sends so few
//! commands that its connection counts as idle, so a failover could go unnoticed.
//!
//! To close this gap, **a standby always waits out the start delay if it acquired the lock on a new
//! connection,** meaning one first used after the standby began waiting. Other callers are not
//! affected.

use std::sync::OnceLock;
use std::time::Duration;

use crate::clock::{Clock, Moment};
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::{AcquireOptions, Locker, ProvisionalLocks, Reference};

pub(super) struct Standby {
    locker: Locker,
    key: LockKey,
    /// When this standby first found the lock held. Read from the system clock instead of the
    /// locker's clock, because the store compares the value with its own connection timestamps.
    found_held_at: OnceLock<Moment>,
}

impl Standby {
    pub(super) fn new(locker: &Locker, key: &LockKey) -> Self {
        Self { locker: locker.clone(), key: key.clone(), found_held_at: OnceLock::new() }
    }

    /// Uses the settings of `locker` from now on.
    pub(super) fn use_locker(&mut self, locker: &Locker) {
        self.locker = locker.clone();
    }

    /// Acquires the lock. If Redis may have failed over, waits before returning, so that a previous
    /// holder has time to stop.
    pub(super) async fn acquire(&self, mut options: AcquireOptions) -> Result<Reference, AcquireError> {
        loop {
            let lock = self.locker.run_acquisition(&self.key, options).await?;
            let delay = self.delay_of(&lock);
            if delay.is_zero() {
                return Ok(lock);
            }
            self.locker.note_delay(lock.hold().key(), delay);
            match ProvisionalLocks::after_delay(&self.locker, &options, lock, delay).await {
                Ok(lock) => return Ok(lock),
                Err(interruption) => options.restart(interruption, self.locker.now())?,
            }
        }
    }

    /// Returns when the lock may be free, see [`Locker::until_vacant`].
    pub(super) async fn until_vacant(&self, pause: Duration) {
        self.found_held();
        self.locker.until_vacant(&self.key, pause).await;
    }

    /// Records when the lock was first found held by another process. Later calls have no effect.
    pub(super) fn found_held(&self) {
        self.found_held_at.get_or_init(|| Clock::system().now());
    }

    fn delay_of(&self, lock: &Reference) -> Duration {
        self.found_held_at.get().map_or(Duration::ZERO, |since| lock.hold().delay_of_standby(*since))
    }
}
