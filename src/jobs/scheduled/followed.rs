//! What one instance knows about the tick that it follows.

use std::time::Duration;

use super::retry_policy::RetryPolicy;
use crate::jobs::schedule::Tick;
use crate::jobs::standby::Standby;
use crate::lock::{AcquireOptions, IfHeld, Locker, Priority, ProvisionalLocks};

/// The tick that this instance follows.
pub(super) struct Followed {
    pub(super) tick: Tick,
    /// The job's locker, with the ttl for this tick.
    pub(super) locker: Locker,
    pub(super) standby: Standby,
    pub(super) retries: RetryPolicy,
    /// The priority of the job's next commands.
    pub(super) priority: Priority,
    /// The pause after an error of the store, or between two polls of a held key.
    pub(super) retry_after: Duration,
    /// The last time that the job wanted to start, `max_concurrent` prevented it.
    pub(super) was_at_limit: bool,
}

/// What this instance knows about the tick that it follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The job has to read its record before its first try.
    Unread,
    /// This instance may try now.
    Open,
    /// The job's key was held, and the job does not know by what.
    HolderUnknown,
    /// The job's key is held, but by no run. The next try queues for it.
    HeldByNonJob,
    /// A try of this tick is running on another instance.
    ThisTickRunning,
    /// A try of another tick is running.
    OtherTickRunning,
    /// The job asks again after this time.
    Paused(Duration),
    Succeeded,
}

impl Followed {
    pub(super) fn standing_by(&self) -> AcquireOptions {
        AcquireOptions { if_held: IfHeld::StandBy, ..self.locker.context.skipping(Duration::ZERO) }
    }

    pub(super) fn provisional(&self) -> ProvisionalLocks {
        ProvisionalLocks::new(&self.locker.context, 2, &self.standing_by())
    }

    /// The status after an error, which is not logged here because the store logs its errors.
    pub(super) fn later(&self) -> Status {
        Status::Paused(self.retry_after)
    }
}
