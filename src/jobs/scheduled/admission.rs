//! Acquires what a job needs before it can run: a `max_concurrent` permit, a permit to send
//! commands, and the lock on its key.
//!
//! The job takes them in this order, so it holds no lock while it waits for `max_concurrent`.
//! However, if a request is holding the key, the job queues for the key first, so that other jobs
//! can run.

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

/// The status when it is too late to start the run. The job then reads its stored record once more,
/// and counts the tick as missed unless another instance ran it.
const TOO_LATE: Status = Status::Paused(Duration::ZERO);
/// A job waiting for a `max_concurrent` permit reads its record this often, to learn of runs on
/// other instances: if Redis lost its data, the job would repeat a run that it has not seen. With
/// many jobs the interval grows, so that all of them together send at most 200 reads a second.
const READ_AT_LIMIT_EVERY: Duration = Duration::from_secs(10);
const READ_INTERVAL_PER_JOB: Duration = Duration::from_millis(5);

pub(super) struct Admitted {
    pub(super) key: LockGuard,
    pub(super) run_permit: Permit,
    /// The permit to send commands. `None` if the job queued for its key behind requests, which
    /// needs no permit.
    pub(super) store_permit: Option<Permit>,
}

impl Job {
    fn run_limit(&self) -> usize {
        self.max_concurrent.map_or(usize::MAX, |limit| limit.max(1) as usize)
    }

    /// Whether more jobs share this job's name than `max_concurrent` allows to run concurrently.
    pub(super) fn competes_to_run(&self) -> bool {
        self.group.size() > self.run_limit()
    }

    pub(super) fn priority_for(&self, tick: &Tick) -> Priority {
        let tiebreak = order_of(&self.key, tick);
        // A job that could not read its record gets the lowest priority, because its Redis Cluster
        // node may be down.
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
        // Release the key, so that requests can use it while the job waits for a `max_concurrent`
        // permit. The job then holds that permit for a short time while it queues for the key
        // again, or it would never hold the permit and the key together.
        drop(key);
        let run_permit = self.run_permit(followed).await?;
        let key = self.queue_for_key(followed, READ_EVERY).await?;
        Continue(Admitted { key, run_permit, store_permit: None })
    }

    /// Queues for the job's key like a request. Requests pass a busy lock directly to the next
    /// waiter, so a job that only polled would never find it free.
    async fn queue_for_key(
        &mut self,
        followed: &Followed,
        max_wait: Duration,
    ) -> ControlFlow<Status, LockGuard> {
        let max_wait = max_wait.min(self.time_left(&followed.tick).unwrap_or_default());
        // The job adds only one waiter, so exempt it from `max_waiters`, which requests may have
        // exhausted.
        let options = AcquireOptions { max_waiters: usize::MAX, ..followed.locker.context.options(max_wait) };
        // Only a few jobs may queue for their keys at a time, so this job leaves its queue after a
        // while if that limit is reached. A few keys that are held for hours would otherwise keep
        // all other jobs from queueing.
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
