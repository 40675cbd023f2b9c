//! The limits that the scheduled jobs of one name share.
//!
//! Jobs use the same connection as requests. If thousands sent their commands at the same tick, all
//! commands would time out, including those of requests. Each name has its own limits, so that a
//! single job does not wait behind the tenants of another name.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::Engine;
use super::limiter::{Expiry, Limiter, Permit, Priority};

/// How many jobs with the same name may send commands concurrently. That keeps a nearby Redis busy,
/// and a request waits behind only a few dozen commands.
const MAX_SENDING: usize = 32;
/// Additional permits for [`Priority::Urgent`]. Jobs that wait for a dead cluster node can hold all
/// ordinary permits, and each run would then wait for a timeout before it starts and ends.
const RESERVED: usize = 8;
/// Of the jobs with the same name, this many may watch a held key, and this many may queue for one.
/// Each of them sends a few commands a second outside the `MAX_SENDING` limit. The remaining jobs
/// poll within that limit.
const MAX_WAITING_IN_STORE: usize = 16;

pub(crate) struct JobGroup {
    store: Arc<Limiter>,
    /// Enforces `Schedule::max_concurrent`: each run holds one permit.
    pub(crate) runs: Arc<Limiter>,
    pub(crate) watching: Semaphore,
    pub(crate) queueing: Arc<Semaphore>,
}

impl JobGroup {
    /// Adds a job to the group of `name`, until the returned `Arc` is dropped.
    pub(crate) fn join(engine: &Arc<Engine>, name: &'static str) -> Arc<Self> {
        let mut groups = engine.job_groups.lock();
        let entry = groups.entry(name).or_default();
        let group = entry.upgrade().unwrap_or_else(|| {
            Arc::new(Self {
                store: Limiter::new(engine, Expiry::WhenStuck),
                runs: Limiter::new(engine, Expiry::Never),
                watching: Semaphore::new(MAX_WAITING_IN_STORE),
                queueing: Arc::new(Semaphore::new(MAX_WAITING_IN_STORE)),
            })
        });
        *entry = Arc::downgrade(&group);
        group
    }

    /// The number of jobs. Each has one `Arc` of its group, and must not clone it.
    pub(crate) fn size(self: &Arc<Self>) -> usize {
        Arc::strong_count(self)
    }

    /// Waits for a permit to send a few commands.
    pub(crate) fn store_permit(&self, priority: Priority) -> impl Future<Output = Permit> {
        let reserved = if priority == Priority::Urgent { RESERVED } else { 0 };
        self.store.acquire(MAX_SENDING + reserved, priority)
    }

    /// Like [`store_permit`](Self::store_permit), but always queues first, see [`Limiter::queue`].
    pub(crate) fn queue_for_store(&self, priority: Priority) -> impl Future<Output = Permit> {
        self.store.queue(MAX_SENDING, priority)
    }
}
