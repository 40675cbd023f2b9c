//! Acquires the three things that a job needs in order to run: a `max_concurrent` permit, a permit
//! to send store commands, and the lock on the job's key.
//!
//! They are normally acquired in that order, so that a job waiting for a `max_concurrent` permit
//! holds no lock. If a request is holding the key, the job queues for the key first instead, which
//! leaves the permit available to other jobs.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::followed::{Followed, Status};
use super::job::Job;
use super::order::order_of;
use super::retry_policy::READ_EVERY;
use crate::error::AcquireError;
use crate::jobs::schedule::Tick;
use crate::lock::{AcquireOptions, LockGuard, Permit, Priority};

/// The status returned when it is too late to start the run. The zero-length pause makes the job
/// re-read its stored record immediately. The tick then counts as missed, unless the record shows
/// that another instance ran it.
const TOO_LATE: Status = Status::Paused(Duration::ZERO);
/// How often a job re-reads its record while waiting for a `max_concurrent` permit. An instance
/// remembers the successful runs that it reads about, so it will not repeat them even if Redis
/// later loses its data. The interval grows with the number of jobs, to cap the total at 200 reads
/// per second.
const READ_AT_LIMIT_EVERY: Duration = Duration::from_secs(10);
const READ_INTERVAL_PER_JOB: Duration = Duration::from_millis(5);

pub(super) struct Admitted {
    pub(super) key: LockGuard,
    pub(super) run_permit: Permit,
    /// The permit to send store commands. `None` if the job acquired its key by queueing alongside
    /// requests, because that path does not take a permit.
    pub(super) store_permit: Option<Permit>,
}

impl Job {
    fn run_limit(&self) -> usize {
        self.max_concurrent.map_or(usize::MAX, |limit| limit.max(1) as usize)
    }

    /// Whether the number of jobs with this name exceeds `max_concurrent`.
    pub(super) fn competes_to_run(&self) -> bool {
        self.group.size() > self.run_limit()
    }

    pub(super) fn priority_for(&self, tick: &Tick) -> Priority {
        let tiebreak = order_of(&self.key, tick);
        // The least recently tried job goes first. A job whose record could not be read goes last,
        // because the Redis Cluster node that stores the record may be down.
        Priority::Due { last_tried: self.record.last_tried().unwrap_or(u64::MAX), tiebreak }
    }

    /// Acquires the job's permits and locks its key. Returns `Break` with the tick's new status if
    /// the job cannot run now. Cancel safe.
    pub(super) async fn admit(
        &mut self,
        followed: &mut Followed,
        status: Status,
    ) -> ControlFlow<Status, Admitted> {
        if status == Status::HeldByNonJob
            && let Ok(_queueing) = Arc::clone(&self.group.queueing).try_acquire_owned()
        {
            return Box::pin(self.admit_among_requests(followed)).await;
        }
        let run_permit = self.run_permit(followed).await?;
        let priority = if self.competes_to_run() { Priority::Urgent } else { followed.priority };
        let store_permit = Some(self.group.store_permit(priority).await);
        if !self.start_window(&followed.tick).is_open() {
            return Break(TOO_LATE);
        }
        let key = Box::pin(followed.standby.acquire(followed.standing_by())).await;
        Continue(Admitted { key: key_or_status(key, followed)?, run_permit, store_permit })
    }

    /// Waits until `max_concurrent` allows a run, or until it is too late to start this tick.
    async fn run_permit(&mut self, followed: &mut Followed) -> ControlFlow<Status, Permit> {
        let limit = self.run_limit();
        if !self.competes_to_run()
            && let Some(permit) = self.group.runs.try_acquire(limit)
        {
            return Continue(permit);
        }
        let time_left = self.time_left(&followed.tick).unwrap_or_default();
        let (runs, priority) = (Arc::clone(&self.group.runs), self.priority_for(&followed.tick));
        let read_every = READ_INTERVAL_PER_JOB.mul_f64(self.group.size() as f64).max(READ_AT_LIMIT_EVERY);
        let permit = tokio::select! {
            biased;
            permit = timeout(time_left, runs.queue(limit, priority)) => permit,
            status = self.until_tried_elsewhere(followed, read_every) => return Break(status),
        };
        let permit = permit.ok().filter(|_| self.time_left(&followed.tick).is_some());
        followed.was_at_limit = permit.is_none();
        permit.map_or(Break(TOO_LATE), Continue)
    }

    async fn admit_among_requests(&mut self, followed: &mut Followed) -> ControlFlow<Status, Admitted> {
        let key = self.queue_for_key(followed, Duration::MAX).await?;
        if let Some(run_permit) = self.group.runs.try_acquire(self.run_limit()) {
            return Continue(Admitted { key, run_permit, store_permit: None });
        }
        // No `max_concurrent` permit is free. Release the key while waiting for one, so that
        // requests are not blocked. Then queue for the key again, keeping the permit for up to
        // `READ_EVERY`. A job that always gave up one to wait for the other might never get both.
        drop(key);
        let run_permit = self.run_permit(followed).await?;
        let key = self.queue_for_key(followed, READ_EVERY).await?;
        Continue(Admitted { key, run_permit, store_permit: None })
    }

    /// Joins the wait queue for the job's key, as a request would. A contended lock is handed
    /// directly from one waiter to the next, so a job that only polled would never find it free.
    async fn queue_for_key(
        &mut self,
        followed: &Followed,
        max_wait: Duration,
    ) -> ControlFlow<Status, LockGuard> {
        let max_wait = max_wait.min(self.time_left(&followed.tick).unwrap_or_default());
        // Ignore `max_waiters`, because requests may have filled the queue already. The job adds
        // only one extra waiter.
        let options = AcquireOptions { max_waiters: usize::MAX, ..followed.locker.context.options(max_wait) };
        // The `queueing` semaphore lets only a few jobs queue for their keys at a time. Check it
        // periodically, and stop waiting if it has no permits left. Otherwise a few jobs stuck on
        // long-held keys could prevent all the others from queueing.
        let queueing = Arc::clone(&self.group.queueing);
        let turn_ends = async {
            sleep(READ_EVERY).await;
            while queueing.available_permits() > 0 {
                sleep(READ_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            key = followed.standby.acquire(options) => key_or_status(key, followed),
            status = self.until_tried_elsewhere(followed, READ_EVERY) => Break(status),
            () = turn_ends => Break(Status::HolderUnknown),
        }
    }

    /// Polls the job's record until another instance has started the job, so that this instance can
    /// stop waiting.
    async fn until_tried_elsewhere(&mut self, followed: &Followed, read_every: Duration) -> Status {
        loop {
            sleep(read_every).await;
            let permit = self.group.store_permit(Priority::Routine).await;
            match Box::pin(self.read_status(followed, permit)).await {
                Ok(Status::Open) | Err(_) => {}
                Ok(status) => return status,
            }
        }
    }
}

fn key_or_status(
    result: Result<LockGuard, AcquireError>,
    followed: &Followed,
) -> ControlFlow<Status, LockGuard> {
    match result {
        Ok(key) => Continue(key),
        Err(error) if error.is_busy() => Break(Status::HolderUnknown),
        Err(_) => Break(followed.later()),
    }
}
