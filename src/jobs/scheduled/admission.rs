//! Acquires the three things that a job needs in order to run: a `max_concurrent` ticket, a ticket
//! to send store commands, and the lock on the job's key.
//!
//! They are normally acquired in that order, so that a job waiting for a `max_concurrent` ticket
//! holds no lock. If a request is holding the key, the job queues for the key first instead, which
//! leaves the ticket available to other jobs.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::followed::{Followed, PolledKey, Status};
use super::job::Job;
use super::order::{just_before, order_of};
use super::retry_policy::READ_EVERY;
use crate::clock::unix_millis;
use crate::error::AcquireError;
use crate::jobs::schedule::Tick;
use crate::jobs::shared::{Limiter, Priority, Ticket};
use crate::lock::{AcquireOptions, Reference};

/// The status of a job that has passed the deadline for starting its run. Pausing for zero time
/// makes the job check the store once more, in case another instance did the run, before it reports
/// the run as missed.
const TOO_LATE: Status = Status::Paused(Duration::ZERO);
/// How often a job that is waiting for a `max_concurrent` ticket checks whether another instance
/// has done the run. Finding out early matters: if Redis lost its data before the check, this
/// instance would repeat the run.
///
/// With more than 2,000 jobs, a longer interval keeps the total at 200 checks per second.
const READ_AT_LIMIT_EVERY: Duration = Duration::from_secs(10);
const READ_INTERVAL_PER_JOB: Duration = Duration::from_millis(5);

pub(super) struct Admitted {
    pub(super) key: Reference,
    pub(super) run_tickets: RunTickets,
    /// A ticket from the limiter that caps how many jobs send store commands concurrently. `None`
    /// if the job waited in the lock's request queue, which bypasses that limiter.
    pub(super) store_ticket: Option<Ticket>,
}

pub(super) struct RunTickets {
    /// Outlives `run` after a failed try, see [`pacing`](super::pacing). After any other try, this ticket is
    /// dropped first, so that the next job that gets a run ticket finds a window ticket too.
    pub(super) window: Ticket,
    /// Counts towards `max_concurrent`.
    pub(super) run: Ticket,
}

/// How other callers use a job's key.
enum KeyUse {
    Free,
    /// The job has seen only one holder.
    Held,
    /// The job has to assume that another caller takes the key as soon as it is released.
    Contended,
}

impl Job {
    pub(super) fn run_limit(&self) -> usize {
        self.max_concurrent.map_or(usize::MAX, |limit| limit.max(1) as usize)
    }

    /// Whether the number of jobs with this name exceeds `max_concurrent`.
    pub(super) fn competes_to_run(&self) -> bool {
        self.group.size() > self.run_limit()
    }

    pub(super) fn window_tickets(&self, tick: &Tick) -> Arc<Limiter> {
        self.group.window_tickets(&self.locker, tick.window)
    }

    fn try_run_tickets(&self, tick: &Tick) -> Option<RunTickets> {
        let window = self.window_tickets(tick).try_acquire(self.run_limit())?;
        Some(RunTickets { run: self.group.runs.try_acquire(self.run_limit())?, window })
    }

    pub(super) fn priority_for(&self, tick: &Tick) -> Priority {
        // Retries rank equally, and so start in order of arrival. In a fixed order, the same
        // failing tenants would take every ticket, and one that has recovered would get none.
        let is_retry = self.last_tried_here == Some(unix_millis(tick.due));
        self.priority_with(tick, if is_retry { u64::MAX } else { order_of(&self.key, tick) })
    }

    fn priority_with(&self, tick: &Tick, tiebreak: u64) -> Priority {
        // The least recently tried job goes first. A job whose record could not be read goes last
        // within its tick, because the Redis Cluster node that stores the record may be down.
        let last_tried = self.record.last_tried().unwrap_or(just_before(tick));
        let last_served = self.last_tried_here.max(self.record.last_success()).unwrap_or_default();
        Priority::Due { last_tried, has_failed: self.has_failed, last_served, tiebreak }
    }

    /// Acquires the job's tickets and locks its key. Returns `Break` with the tick's new status if
    /// the job cannot run now. Cancel safe.
    pub(super) async fn admit(
        &mut self,
        followed: &mut Followed,
        status: Status,
    ) -> ControlFlow<Status, Admitted> {
        if status == Status::HeldByNonJob {
            // A waiter costs commands that no ticket limits, so only a few jobs queue immediately.
            // The others poll, which is enough for a key that is released at some point. A key that
            // passes from one holder to the next is never free, so its job has to queue as well.
            // That job adds only one waiter to those that the key already has.
            let queueing = Arc::clone(&self.group.queueing).try_acquire_owned();
            let key_use = if queueing.is_ok() { KeyUse::Contended } else { self.poll_key(followed).await? };
            match key_use {
                KeyUse::Contended => return Box::pin(self.admit_among_requests(followed)).await,
                KeyUse::Held => return Break(Status::HolderUnknown),
                KeyUse::Free => {}
            }
        }
        let run_tickets = self.run_tickets(followed, self.priority_for(&followed.tick)).await?;
        let priority = if self.competes_to_run() { Priority::Urgent } else { followed.priority };
        let store_ticket = Some(followed.timed(|| self.group.store_ticket(priority)).await);
        if !self.start_window(&followed.tick).is_open() {
            return Break(TOO_LATE);
        }
        let key = Box::pin(followed.standby.acquire(followed.standing_by())).await;
        Continue(Admitted { key: key_or_status(key, followed)?, run_tickets, store_ticket })
    }

    /// Reads who holds the job's key, and compares that holder with the previous poll.
    async fn poll_key(&self, followed: &mut Followed) -> ControlFlow<Status, KeyUse> {
        let _ticket = followed.timed(|| self.group.store_ticket(followed.priority)).await;
        let Ok(holder) = self.locker.read(&self.locker.prefixed(&self.key)).await else {
            return Break(followed.later());
        };
        let current = holder.map_or(PolledKey::Free, |holder| PolledKey::Held(holder.token().cloned()));
        let key_use = match (followed.polled_key.as_deref(), &current) {
            // The key was free at the previous poll, but another caller took it before this job.
            (Some(PolledKey::Free), _) => KeyUse::Contended,
            (_, PolledKey::Free) => KeyUse::Free,
            (Some(previous), _) if *previous != current => KeyUse::Contended,
            _ => KeyUse::Held,
        };
        followed.polled_key = Some(Box::new(current));
        Continue(key_use)
    }

    /// Waits until `max_concurrent` allows a run, or until it is too late to start this tick.
    async fn run_tickets(
        &mut self,
        followed: &mut Followed,
        priority: Priority,
    ) -> ControlFlow<Status, RunTickets> {
        let limit = self.run_limit();
        if !self.competes_to_run()
            && let Some(ticket) = self.try_run_tickets(&followed.tick)
        {
            return Continue(ticket);
        }
        let time_left = self.time_left(&followed.tick).unwrap_or_default();
        let (windows, runs) = (self.window_tickets(&followed.tick), Arc::clone(&self.group.runs));
        let acquire = async {
            // All jobs share this queue, so that their priorities apply across windows.
            let run = runs.queue(limit, priority).await;
            if let Some(window) = windows.try_acquire(limit) {
                return RunTickets { window, run };
            }
            // Failed tries keep the window tickets. Leave the run ticket to jobs with other windows meanwhile.
            drop(run);
            let window = windows.queue(limit, priority).await;
            RunTickets { run: runs.acquire(limit, priority).await, window }
        };
        let read_every = READ_INTERVAL_PER_JOB.mul_f64(self.group.size() as f64).max(READ_AT_LIMIT_EVERY);
        let ticket = tokio::select! {
            biased;
            ticket = timeout(time_left, acquire) => ticket,
            status = self.until_tried_elsewhere(followed, read_every) => return Break(status),
        };
        let ticket = ticket.ok().filter(|_| self.time_left(&followed.tick).is_some());
        followed.was_at_limit = ticket.is_none();
        ticket.map_or(Break(TOO_LATE), Continue)
    }

    async fn admit_among_requests(&mut self, followed: &mut Followed) -> ControlFlow<Status, Admitted> {
        let key = self.queue_for_key(followed, Duration::MAX).await?;
        if let Some(run_tickets) = self.try_run_tickets(&followed.tick) {
            return Continue(Admitted { key, run_tickets, store_ticket: None });
        }
        // The job has its lock, but no `max_concurrent` ticket is free. Release the lock, so that
        // requests can use it while the job waits for a ticket. The job then keeps the ticket while
        // it waits for the lock again. If it gave up the ticket too, it might never hold both at
        // the same time.
        drop(key);
        // Jobs with free keys go first, unless they were tried more recently, because this job may
        // leave its ticket unused for a long time.
        let run_tickets = self.run_tickets(followed, self.priority_with(&followed.tick, u64::MAX)).await?;
        // The earlier waits show how long the queue takes. The upper limit returns the ticket to
        // other jobs if a holder now keeps the key.
        let max_wait = (followed.waited_for_key * 2).min(followed.tick.window / 4).max(READ_EVERY);
        let key = self.queue_for_key(followed, max_wait).await?;
        Continue(Admitted { key, run_tickets, store_ticket: None })
    }

    /// Joins the wait queue for the job's key, as a request would. A contended lock is handed
    /// directly from one waiter to the next, so a job that only polled would never find it free.
    async fn queue_for_key(
        &mut self,
        followed: &mut Followed,
        max_wait: Duration,
    ) -> ControlFlow<Status, Reference> {
        let max_wait = max_wait.min(self.time_left(&followed.tick).unwrap_or_default());
        // Ignore `max_waiters`, because requests may have filled the queue already. The job adds
        // only one extra waiter.
        let (options, began) = (followed.locker.waiting(max_wait), followed.locker.now());
        let options = AcquireOptions { max_waiters: usize::MAX, is_scheduled_job: true, ..options };
        let result = tokio::select! {
            biased;
            key = followed.standby.acquire(options) => key_or_status(key, followed),
            status = self.until_tried_elsewhere(followed, READ_EVERY) => Break(status),
        };
        followed.waited_for_key += followed.locker.now().since(began);
        result
    }

    /// Polls the job's record until another instance has started the job, so that this instance can
    /// stop waiting.
    async fn until_tried_elsewhere(&mut self, followed: &Followed, read_every: Duration) -> Status {
        loop {
            sleep(read_every).await;
            let ticket = self.group.store_ticket(Priority::Routine).await;
            match Box::pin(self.read_status(followed, ticket)).await {
                Ok(Status::Open) | Err(_) => {}
                Ok(status) => return status,
            }
        }
    }
}

fn key_or_status(
    result: Result<Reference, AcquireError>,
    followed: &Followed,
) -> ControlFlow<Status, Reference> {
    match result {
        Ok(key) => Continue(key),
        Err(error) if error.is_busy() => Break(Status::HolderUnknown),
        Err(_) => Break(followed.later()),
    }
}
