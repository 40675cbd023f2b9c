//! What a job needs before a try: a permit to run, a permit to send commands, and its key.
//!
//! The job takes them in this order, so it holds no lock while it waits for `max_concurrent`. The
//! exception is a key that requests hold: the job queues for that first, so that other jobs can run.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::followed::{Followed, Status};
use super::job::Job;
use super::retry_policy::READ_EVERY;
use crate::clock::unix_millis;
use crate::error::AcquireError;
use crate::jobs::schedule::Tick;
use crate::lock::{AcquireOptions, LockGuard, Permit, Priority};

/// The job reads its record once more, and counts the tick as missed unless another instance ran it.
const TOO_LATE: Status = Status::Paused(Duration::ZERO);
/// A job that waits for `max_concurrent` reads its record this often, to learn of runs on other
/// instances: if Redis lost its data, the job would repeat a run that it has not seen. With many jobs
/// the interval grows, so that all of them together send at most 200 reads a second.
const READ_AT_LIMIT_EVERY: Duration = Duration::from_secs(10);
const READ_INTERVAL_PER_JOB: Duration = Duration::from_millis(5);

pub(super) struct Admitted {
    pub(super) key: LockGuard,
    pub(super) run_permit: Permit,
    /// `None` if the job has queued for its key.
    pub(super) store_permit: Option<Permit>,
}

impl Job {
    fn run_limit(&self) -> usize {
        self.max_concurrent.map_or(usize::MAX, |limit| limit.max(1) as usize)
    }

    /// Whether the job's name has more jobs than may run concurrently.
    pub(super) fn competes_to_run(&self) -> bool {
        self.group.size() > self.run_limit()
    }

    /// All instances sort the jobs of a tick alike, so each instance soon sees the runs of the others.
    /// An instance that has not seen a success would repeat the run if Redis lost its data.
    pub(super) fn priority_for(&self, tick: &Tick) -> Priority {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let tiebreak = hasher.hash_one((self.key.as_bytes(), unix_millis(tick.due)));
        // A job that could not read its record comes last, because its cluster node may be down.
        Priority::Due { last_tried: self.record.last_tried().unwrap_or(u64::MAX), tiebreak }
    }

    /// Continues with the job's key and permits, or breaks with the tick's new status. Cancel safe.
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

    /// Waits until `max_concurrent` allows a run, but not beyond the tick's window.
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
        // The requests get the key back while the job waits to run. The job then queues again and keeps
        // its permit for a short time, or it would never have both the key and the permit.
        drop(key);
        let run_permit = self.run_permit(followed).await?;
        let key = self.queue_for_key(followed, READ_EVERY).await?;
        Continue(Admitted { key, run_permit, store_permit: None })
    }

    /// Requests hand the key from one to the next, so the job only gets it if it waits among them.
    async fn queue_for_key(
        &mut self,
        followed: &Followed,
        max_wait: Duration,
    ) -> ControlFlow<Status, LockGuard> {
        let max_wait = max_wait.min(self.time_left(&followed.tick).unwrap_or_default());
        // The job is one waiter, and must not be refused because requests have used up `max_waiters`.
        let options = AcquireOptions { max_waiters: usize::MAX, ..followed.locker.context.options(max_wait) };
        // While other jobs may want to queue, this one takes turns with them. A few keys that are held
        // for hours would otherwise keep all other jobs out of their queues.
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

    /// Returns when another instance has begun a try, so that this one leaves the queue.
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
