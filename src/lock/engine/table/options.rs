//! Options that control how a request waits for its locks, and how many times the acquisition may
//! restart.

use std::time::Duration;

use crate::clock::Moment;
use crate::error::{AcquireError, LostReason};
use crate::store::{StoreError, StoreErrorKind};

/// If a request's future is not polled within this time after it was due to wake, it counts as
/// *unpolled*. One second is long enough for nearly any busy runtime, yet short enough
/// that other requests get the lock within two seconds.
pub(crate) const POLL_TOLERANCE: Duration = Duration::from_secs(1);
/// The interval at which a waiting request wakes itself, to prove that its future is still being
/// polled. An unpolled request is detected after this interval plus [`POLL_TOLERANCE`], so it delays
/// other requests by less than two seconds.
pub(crate) const STEP_EVERY: Duration = Duration::from_millis(500);
/// How many times an acquire call may start over before it fails. A call starts over if it loses a
/// lock before returning, or if its locks were released because its future was polled too late.
///
/// A few restarts are enough, because each late poll relaxes the deadline. For example, after a 3 s
/// gap between polls, the call gets 6 s of `extra_tolerance` (capped at the TTL). The problem recurs
/// only if the gaps keep growing or exceed the TTL.
const MAX_RESTARTS: u8 = 3;

/// What a request does if the lock is already held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfHeld {
    /// The request waits for up to its `max_wait`. The metrics count a held lock as contention.
    Wait,
    /// The request gives up immediately, for example because another process is already running the
    /// job. It uses its `max_wait` only to retry while the store is failing.
    Skip,
    /// Like `Skip`, but failures are not reported. Used by scheduled jobs and by a waiting
    /// `run_once`, which have their own retry logic.
    StandBy,
}

/// What a request does while the store is known to be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfDown {
    /// The request fails immediately.
    Fail,
    /// The request tries to acquire the lock anyway. `run_once` uses this because it may be called
    /// only once per period, so failing fast would skip that period's run.
    Ask,
}

/// How a request waits for its lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcquireOptions {
    /// The lock's name in metrics.
    pub(crate) lock: &'static str,
    /// When the acquire call began. Waiters are ordered by this time, both locally and in the
    /// store's wait queue. The value is the same for all of the call's keys, and survives restarts.
    pub(crate) arrived: Moment,
    /// When the call began acquiring this key, or last restarted. The `overtime()` is measured
    /// from this point.
    pub(crate) since: Moment,
    /// The time at which `max_wait` elapses.
    pub(crate) give_up_at: Moment,
    pub(crate) if_held: IfHeld,
    pub(crate) if_down: IfDown,
    /// How many times the acquisition has restarted with new tokens.
    pub(crate) restarts: u8,
    /// Extra time, on top of [`POLL_TOLERANCE`], that a request may go unpolled before the background
    /// task releases its lock. Starts at zero and is raised after such a release, so that a rarely
    /// polled request can still succeed.
    pub(crate) extra_tolerance: Duration,
    pub(crate) ttl: Duration,
    pub(crate) command_timeout: Duration,
    pub(crate) max_waiters: usize,
    /// A scheduled job is a standby even while it is in the queue for its key, so its long wait is not logged.
    pub(crate) is_scheduled_job: bool,
}

/// The reason why an acquisition in progress must restart with new tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Interruption {
    /// The background task released the call's locks, because the call's future had not been polled
    /// since `polled_at`.
    Revoked { polled_at: Moment },
    /// The call acquired its locks, but lost one while waiting out the safety delay that follows a
    /// possible Redis restart or failover.
    Lost(LostReason),
}

impl AcquireOptions {
    /// Whether the request is willing to wait if the lock is already held.
    pub(crate) fn waits(&self) -> bool {
        self.if_held == IfHeld::Wait && self.since < self.give_up_at
    }

    /// Whether the request would still wait for a held lock.
    pub(super) fn has_time(&self, now: Moment) -> bool {
        self.waits() && now < self.give_up_at
    }

    /// The time until which the request retries after an attempt has failed with `error`.
    pub(crate) fn retry_until(&self, error: &AcquireError, now: Moment) -> Moment {
        match error {
            // A timeout on a connection that is new or still being opened does not prove that the
            // store is down. Extend the deadline past `max_wait` to allow a retry.
            AcquireError::Store(error) if error.is_connecting() => self.give_up_at + self.overtime(),
            AcquireError::Store(error) if !error.is_transient() => now,
            AcquireError::Contended(_) if self.if_held != IfHeld::Wait => now,
            _ => self.give_up_at,
        }
    }

    /// Returns a copy of these options with no waiting time left, which allows only one attempt.
    pub(crate) fn without_time(self) -> Self {
        Self { give_up_at: Moment::ORIGIN, ..self }
    }

    /// How long a request may wait for the store connection to open, or for an earlier request's
    /// release to finish. This wait is allowed even if `max_wait` is shorter. The limit covers
    /// three commands: a release that times out, its retry, and an acquire attempt.
    pub(crate) fn overtime(&self) -> Duration {
        self.command_timeout * 3
    }

    /// Updates the options so that the call can acquire its locks again after an interruption.
    /// Fails if the call has already restarted `MAX_RESTARTS` times.
    #[cold]
    pub(crate) fn restart(&mut self, interruption: Interruption, now: Moment) -> Result<(), AcquireError> {
        let is_spent = self.restarts == MAX_RESTARTS;
        match interruption {
            Interruption::Lost(reason) if is_spent => return Err(AcquireError::lost_before_work(reason)),
            Interruption::Lost(_) => {}
            Interruption::Revoked { .. } if is_spent => {
                let message = "lock was revoked repeatedly, because the future that acquires it was not polled \
                     in time: do not block its task, or raise the TTL";
                // The store is healthy, so use `key_only` to keep this error from counting as an
                // outage. In an outage, `OnStoreError::Proceed` would run the handler without a
                // lock.
                return Err(AcquireError::Store(
                    StoreError::new(StoreErrorKind::Timeout, message).key_only(),
                ));
            }
            Interruption::Revoked { polled_at } => {
                self.extra_tolerance = (now.since(polled_at) * 2).min(self.ttl);
            }
        }
        self.restarts += 1;
        self.since = now;
        Ok(())
    }
}
