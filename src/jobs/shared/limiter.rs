//! A priority semaphore shared by scheduled jobs with the same name.
//!
//! Tokio's semaphore assigns a permit to a waiter before that waiter is polled, so jobs on a
//! blocked runtime would end up holding every permit. This semaphore only wakes the waiter, which
//! must then take its *ticket* itself. If the waiter fails to do so, the background task wakes the
//! next one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::clock::Moment;
use crate::lock::Locker;

/// The delay before the background task checks whether waiting jobs can use a free or expired
/// ticket.
const SWEEP_AFTER: Duration = Duration::from_millis(20);
/// With [`Expiry::WhenStuck`], a ticket held for this long stops counting against the limit. With a
/// shorter expiry, an overloaded store's slow replies would let ever more jobs in and make the
/// overload worse.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// The minimum age at which a ticket can expire before `STUCK_AFTER`.
///
/// A ticket expires early if its job is `OVERTAKEN_BY` (10) times slower than a job that started
/// later. For example, if a newer ticket is returned after 20 ms, older tickets expire at an age of
/// 200 ms. The fast job shows that the store is not overloaded, so the slow jobs must be stuck on a
/// dead cluster node or waiting for a failover.
const OVERTAKEN_AFTER: Duration = Duration::from_millis(100);
const OVERTAKEN_BY: u32 = 10;

/// Determines which waiter gets the next ticket. Waiters of equal priority are served in arrival
/// order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The job already holds locks or one of the `max_concurrent` tickets, so delaying it would also
    /// block other jobs.
    Urgent,
    /// The job is due to run. The job whose last attempt is oldest goes first. If the concurrency
    /// limit is too low for all jobs to run, this order keeps the same jobs from always missing
    /// out. Among equals, a job goes last if its last run failed on this instance: it may hang
    /// again, while the others may only have failed on a broken instance. Such an instance can
    /// try every job at every tick, so `last_served` counts only successes and this instance's tries.
    Due { last_tried: u64, has_failed: bool, last_served: u64, tiebreak: u64 },
    /// The job is reading its stored state at startup, between ticks, or while it waits to run.
    Routine,
}

/// Whether a ticket can stop counting against the limit before it is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    WhenStuck,
}

pub(crate) struct Limiter {
    locker: Locker,
    expiry: Expiry,
    state: Mutex<State>,
}

/// A waiter's sort key in the queue. A waiter may take a ticket while fewer than its own `limit`
/// are in use. The highest limit sorts first, so if the first waiter has to wait, all waiters do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    limit: Reverse<usize>,
    priority: Priority,
    id: u64,
}

#[derive(Default)]
struct State {
    /// When each unexpired ticket was acquired, by ticket id. Later tickets have higher ids.
    tickets: BTreeMap<u64, Moment>,
    /// Dropping a sender wakes its waiter.
    queue: BTreeMap<Position, oneshot::Sender<()>>,
    /// How many tickets are allowed on top of each waiter's limit.
    extra: usize,
    last_id: u64,
    /// The id of the most recently returned ticket, and how long that ticket was held.
    last_returned: Option<(u64, Duration)>,
    is_sweep_scheduled: bool,
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// How many more tickets can be issued before the first waiter's `limit` is reached. Zero if
    /// there are no waiters.
    fn free_for_waiters(&self) -> usize {
        self.queue.first_key_value().map_or(0, |(first, _)| self.free(first.limit.0))
    }

    fn free(&self, limit: usize) -> usize {
        limit.saturating_add(self.extra).saturating_sub(self.tickets.len())
    }

    fn expire_stuck_tickets(&mut self, now: Moment) {
        self.tickets.retain(|id, taken_at| {
            let lifetime = match self.last_returned {
                Some((later, took)) if later > *id => {
                    (took * OVERTAKEN_BY).clamp(OVERTAKEN_AFTER, STUCK_AFTER)
                }
                _ => STUCK_AFTER,
            };
            now < *taken_at + lifetime
        });
    }
}

impl Limiter {
    pub(super) fn new(locker: &Locker, expiry: Expiry) -> Arc<Self> {
        Arc::new(Self { locker: locker.clone(), expiry, state: Mutex::default() })
    }

    /// Changes what is added to the limits of all waiters. The next sweep wakes those that now fit.
    pub(super) fn change_extra(&self, change: impl FnOnce(usize) -> usize) {
        let extra = &mut self.state.lock().extra;
        *extra = change(*extra);
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.state.lock().queue.is_empty()
    }

    /// Returns a ticket if fewer than `limit` are in use, bypassing any queued jobs.
    pub(crate) fn try_acquire(self: &Arc<Self>, limit: usize) -> Option<Ticket> {
        let mut state = self.state.lock();
        if state.free(limit) == 0 {
            return None;
        }
        let id = state.next_id();
        state.tickets.insert(id, self.locker.now());
        Some(Ticket { limiter: Arc::clone(self), id })
    }

    /// Waits until fewer than `limit` tickets are in use, and no waiter is ahead of the caller.
    /// Cancel safe.
    pub(crate) async fn acquire(self: &Arc<Self>, limit: usize, priority: Priority) -> Ticket {
        let last = Position { limit: Reverse(limit), priority, id: u64::MAX };
        let is_first = self.state.lock().queue.first_key_value().is_none_or(|(first, _)| last < *first);
        if is_first && let Some(ticket) = self.try_acquire(limit) {
            return ticket;
        }
        self.queue(limit, priority).await
    }

    /// Like [`acquire`](Self::acquire), but waits in the queue for up to [`SWEEP_AFTER`] even if a
    /// ticket is free. This lets jobs that are due at the same time start in priority order,
    /// regardless of whose timer fired first.
    pub(crate) async fn queue(self: &Arc<Self>, limit: usize, priority: Priority) -> Ticket {
        let position = Position { limit: Reverse(limit), priority, id: self.state.lock().next_id() };
        let _leaves_queue = DropGuard::new(position, |position| {
            let _sender = self.state.lock().queue.remove(&position);
        });
        loop {
            let _woken = self.enqueue(position).await;
            if let Some(ticket) = self.try_acquire(limit) {
                return ticket;
            }
        }
    }

    fn enqueue(self: &Arc<Self>, position: Position) -> oneshot::Receiver<()> {
        let (wake, woken) = oneshot::channel();
        let mut state = self.state.lock();
        state.queue.insert(position, wake);
        self.wake_and_unlock(state, 0);
        woken
    }

    /// Unlocks `state` and wakes up to `count` waiters, at most one per free ticket.
    ///
    /// Also schedules a background check for the remaining waiters if needed. The check wakes them
    /// if a ticket expires, or if a woken waiter never takes its ticket.
    fn wake_and_unlock(self: &Arc<Self>, mut state: MutexGuard<'_, State>, count: usize) {
        let count = count.min(state.free_for_waiters());
        let woken: Vec<_> = std::iter::from_fn(|| state.queue.pop_first()).take(count).collect();
        let awaits_expiry = self.expiry == Expiry::WhenStuck && !state.queue.is_empty();
        let schedules_sweep = !state.is_sweep_scheduled && (awaits_expiry || state.free_for_waiters() > 0);
        state.is_sweep_scheduled |= schedules_sweep;
        drop(state);
        drop(woken);
        if schedules_sweep {
            let this = Arc::clone(self);
            self.locker.call_at(self.locker.now() + SWEEP_AFTER, move |now| this.sweep(now));
        }
    }

    fn sweep(self: &Arc<Self>, now: Moment) {
        let mut state = self.state.lock();
        state.is_sweep_scheduled = false;
        if self.expiry == Expiry::WhenStuck {
            state.expire_stuck_tickets(now);
        }
        self.wake_and_unlock(state, usize::MAX);
    }
}

#[must_use]
pub(crate) struct Ticket {
    limiter: Arc<Limiter>,
    id: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        if let Some(taken_at) = state.tickets.remove(&self.id) {
            state.last_returned = Some((self.id, self.limiter.locker.now().since(taken_at)));
            self.limiter.wake_and_unlock(state, 1);
        }
    }
}
