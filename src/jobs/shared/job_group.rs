//! Concurrency limits shared by all scheduled jobs with the same name.
//!
//! Jobs share a connection with requests. If thousands of jobs sent commands at the same tick,
//! every command on that connection would time out. The limits apply per name, so a job with many
//! tenants does not delay unrelated jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::limiter::{Expiry, Limiter, Priority, Ticket};
use super::round_trip::RoundTrip;
use crate::clock::Moment;
use crate::lock::Locker;

/// How many jobs with the same name may send commands concurrently. This is enough to keep a
/// low-latency Redis busy, yet requests on the same connection queue behind only a few dozen
/// commands.
const MAX_SENDING: usize = 32;
/// Beyond this round trip, the limit can grow in proportion, because most commands are then on
/// the network instead of in the store's queue. That allows about 3,200 commands a second at any
/// distance up to [`MAX_ROUND_TRIP`].
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(10);
/// Caps the limit at 480 commands, in case the round trip is long because the store is slow.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(150);
/// Extra tickets reserved for [`Priority::Urgent`]. Without them, jobs stuck on a dead cluster node
/// could hold every ticket, and other jobs could not start or finish a run until those commands
/// timed out.
const RESERVED: usize = 8;
/// How many jobs with the same name may subscribe to changes of a held lock. The same number may
/// join the store's wait queues. Both ways of waiting cost a few commands per second per job, and
/// bypass `MAX_SENDING`. Additional jobs poll instead, within the `MAX_SENDING` limit, and queue
/// only for a key that passes from one holder to the next.
const MAX_WAITING_IN_STORE: usize = 16;

pub(crate) struct JobGroup {
    pub(crate) store: Arc<StoreLimit>,
    /// Enforces `Schedule::max_concurrent`: each run holds one ticket.
    pub(crate) runs: Arc<Limiter>,
    /// See [`Self::window_tickets`]. The key is the binary logarithm of the window in milliseconds.
    window_tickets: Mutex<BTreeMap<u32, Arc<Limiter>>>,
    pub(crate) watching: Semaphore,
    pub(crate) queueing: Arc<Semaphore>,
    /// How many runs have failed in a row in this process. Only a success notifies the receivers.
    pub(crate) failures: watch::Sender<u32>,
}

/// Limits how many jobs send commands, depending on the distance to the store.
pub(crate) struct StoreLimit {
    limiter: Arc<Limiter>,
    round_trip: Mutex<RoundTrip>,
}

impl StoreLimit {
    /// Adjusts the limit after one successful command.
    ///
    /// The limit grows only gradually, and shrinks again if commands begin to queue. A store can be
    /// both distant and slow, or seem distant because other instances load it. More commands would
    /// then only delay requests.
    pub(crate) fn answered(&self, sent: Moment, now: Moment) {
        let (took, has_waiters) = (now.since(sent), self.limiter.has_waiters());
        let mut round_trip = self.round_trip.lock();
        if !has_waiters {
            round_trip.age(now);
        }
        let smallest = round_trip.add(took);
        drop(round_trip);
        let beyond_near = smallest.min(MAX_ROUND_TRIP).saturating_sub(NEAR_ROUND_TRIP);
        let most = (MAX_SENDING as f64 * beyond_near.div_duration_f64(NEAR_ROUND_TRIP)) as usize;
        let was_queued = took > smallest + smallest / 2;
        let change = match (was_queued, has_waiters) {
            (true, _) => -2,
            (false, true) => 1,
            (false, false) => 0,
        };
        self.limiter.change_extra(|extra| extra.saturating_add_signed(change).min(most));
    }
}

impl JobGroup {
    /// Adds a job to the group for `name`. The job is a member until the returned `Arc` is dropped.
    pub(crate) fn join(locker: &Locker, name: &'static str) -> Arc<Self> {
        let mut groups = locker.jobs().groups.lock();
        let entry = groups.entry(name).or_default();
        let group = entry.upgrade().unwrap_or_else(|| {
            Arc::new(Self {
                store: Arc::new(StoreLimit {
                    limiter: Limiter::new(locker, Expiry::WhenStuck),
                    round_trip: Mutex::default(),
                }),
                runs: Limiter::new(locker, Expiry::Never),
                window_tickets: Mutex::default(),
                watching: Semaphore::new(MAX_WAITING_IN_STORE),
                queueing: Arc::new(Semaphore::new(MAX_WAITING_IN_STORE)),
                failures: watch::Sender::new(0),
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

    /// Returns the limiter in which jobs with about this `window` get a *window ticket*, which they need
    /// besides a ticket of `runs`. A failed try keeps its window ticket for a part of its window. If all jobs
    /// shared those tickets, that pause of a daily job would outlast the window of a frequent one.
    pub(crate) fn window_tickets(&self, locker: &Locker, window: Duration) -> Arc<Limiter> {
        let mut window_tickets = self.window_tickets.lock();
        let limiter = window_tickets.entry(window.as_millis().max(1).ilog2());
        Arc::clone(limiter.or_insert_with(|| Limiter::new(locker, Expiry::Never)))
    }

    pub(crate) fn run_succeeded(&self) {
        self.failures.send_if_modified(|failures| std::mem::take(failures) > 0);
    }

    /// Returns how many runs have failed in a row, including this one.
    pub(crate) fn run_failed(&self) -> u32 {
        let mut in_a_row = 0;
        self.failures.send_if_modified(|failures| {
            *failures = failures.saturating_add(1);
            in_a_row = *failures;
            false
        });
        in_a_row
    }

    /// Waits for a ticket to send a few commands.
    pub(crate) fn store_ticket(&self, priority: Priority) -> impl Future<Output = Ticket> {
        let reserved = if priority == Priority::Urgent { RESERVED } else { 0 };
        self.store.limiter.acquire(MAX_SENDING + reserved, priority)
    }

    /// Like [`store_ticket`](Self::store_ticket), but joins the queue even if a ticket is free. See
    /// [`Limiter::queue`].
    pub(crate) fn queue_for_store(&self, priority: Priority) -> impl Future<Output = Ticket> {
        self.store.limiter.queue(MAX_SENDING, priority)
    }
}
