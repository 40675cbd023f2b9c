//! Concurrency limits shared by all scheduled jobs with the same name.
//!
//! Jobs share a connection with requests. If thousands of jobs sent commands at the same tick,
//! every command on that connection would time out. The limits apply per name, so a job with many
//! tenants does not delay unrelated jobs.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::Engine;
use super::limiter::{Expiry, Limiter, Permit, Priority};

/// How many jobs with the same name may send commands concurrently. This is enough to keep a
/// low-latency Redis busy, yet requests on the same connection queue behind only a few dozen
/// commands.
const MAX_SENDING: usize = 32;
/// Extra permits reserved for [`Priority::Urgent`]. Without them, jobs stuck on a dead cluster node
/// could hold every permit, and other jobs could not start or finish a run until those commands
/// timed out.
const RESERVED: usize = 8;
/// How many jobs with the same name may subscribe to changes of a held lock. The same number may
/// join the store's wait queues. Both ways of waiting cost a few commands per second per job, and
/// bypass `MAX_SENDING`. Additional jobs poll instead, within the `MAX_SENDING` limit.
const MAX_WAITING_IN_STORE: usize = 16;

pub(crate) struct JobGroup {
    store: Arc<Limiter>,
    /// Enforces `Schedule::max_concurrent`: each run holds one permit.
    pub(crate) runs: Arc<Limiter>,
    pub(crate) watching: Semaphore,
    pub(crate) queueing: Arc<Semaphore>,
}

impl JobGroup {
    /// Adds a job to the group for `name`. The job is a member until the returned `Arc` is dropped.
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

    /// The number of jobs in the group. This relies on each job holding exactly one `Arc` to the
    /// group.
    pub(crate) fn size(self: &Arc<Self>) -> usize {
        Arc::strong_count(self)
    }

    /// Waits for a permit to send a few commands.
    pub(crate) fn store_permit(&self, priority: Priority) -> impl Future<Output = Permit> {
        let reserved = if priority == Priority::Urgent { RESERVED } else { 0 };
        self.store.acquire(MAX_SENDING + reserved, priority)
    }

    /// Like [`store_permit`](Self::store_permit), but joins the queue even if a permit is free. See
    /// [`Limiter::queue`].
    pub(crate) fn queue_for_store(&self, priority: Priority) -> impl Future<Output = Permit> {
        self.store.queue(MAX_SENDING, priority)
    }
}
