//! The state that one instance keeps while it handles one tick (due time) of a job.

use std::time::Duration;

use parking_lot::Mutex;

use super::retry_policy::RetryPolicy;
use crate::jobs::schedule::Tick;
use crate::jobs::shared::{Priority, Ticket};
use crate::jobs::standby::Standby;
use crate::lock::{AcquireOptions, Locker, ProvisionalLocks};
use crate::store::OwnerToken;

/// The tick (due time) that this instance is trying to run, or whose result it is waiting for.
pub(super) struct Followed {
    pub(super) tick: Tick,
    /// The job's locker. Its TTL may be shortened, so that a crashed run can be retried in time.
    pub(super) locker: Locker,
    pub(super) standby: Standby,
    pub(super) retries: RetryPolicy,
    /// The job's priority when it queues for a ticket to send store commands.
    pub(super) priority: Priority,
    /// The pause after a store error, or between two polls of a held key.
    pub(super) retry_after: Duration,
    /// Whether the job's last attempt to start was blocked by `max_concurrent`.
    pub(super) was_at_limit: bool,
    /// The result of the last poll, while another caller holds the job's key. The value is boxed
    /// because few jobs need it.
    pub(super) polled_key: Option<Box<PolledKey>>,
    /// The total time that the job has spent in its key's wait queue.
    pub(super) waited_for_key: Duration,
    /// The total time that the job has waited for tickets to send store commands.
    pub(super) waited_for_store: Mutex<Duration>,
    /// How late a slow store made the job reach this tick, minus the time that its work has run
    /// since then. Without the subtraction, long runs would keep the job late and pass the delay
    /// from tick to tick, so the log would blame the store long after an overload.
    pub(super) inherited_delay: Duration,
}

#[derive(PartialEq, Eq)]
pub(super) enum PolledKey {
    Free,
    /// Contains the holder's token, if the stored value is one.
    Held(Option<OwnerToken>),
}

/// The status of the job's current tick, as far as this instance knows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// The job has to read its record from the store before it tries to run.
    Unread,
    /// This instance may try to run the job now.
    Open,
    /// The job's key was locked, and it is not yet known whether a run or another caller holds it.
    HolderUnknown,
    /// A request or a manual run holds the job's key, so the job queues for it next.
    HeldByNonJob,
    /// Another instance is running the job for this tick.
    ThisTickRunning,
    /// A run of this job that was due at a different time is in progress.
    OtherTickRunning,
    /// The job reads its status again after this delay.
    Paused(Duration),
    Succeeded,
}

impl Followed {
    /// Adds the wait for a store ticket to `waited_for_store`. `acquire` is a closure because a
    /// future in an argument would take up twice its size in each waiting job.
    pub(super) async fn timed<F: Future<Output = Ticket>>(&self, acquire: impl FnOnce() -> F) -> Ticket {
        let began = self.locker.now();
        let ticket = acquire().await;
        *self.waited_for_store.lock() += self.locker.now().since(began);
        ticket
    }

    /// Whether the store cost the job at least half of the tick's window, by a late start and by
    /// waits for tickets. The result only selects the reason that is logged for a missed tick.
    pub(super) fn was_delayed_by_store(&self) -> bool {
        self.inherited_delay + *self.waited_for_store.lock() >= self.tick.window / 2
    }

    pub(super) fn standing_by(&self) -> AcquireOptions {
        self.locker.skipping(Duration::ZERO).or_stand_by()
    }

    pub(super) fn provisional(&self) -> ProvisionalLocks {
        ProvisionalLocks::new(&self.locker, 2, &self.standing_by())
    }

    /// Returns the status that pauses the job after a store error. The store has already logged the
    /// error.
    pub(super) fn later(&self) -> Status {
        Status::Paused(self.retry_after)
    }
}
