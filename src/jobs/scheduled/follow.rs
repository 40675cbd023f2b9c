//! Tracks one tick (a time at which the job is due) until some instance has run it successfully, or
//! until the deadline for starting a run has passed.
//!
//! Thousands of jobs can wait here. To save memory, the large futures that send store commands are
//! boxed, and are created only once the job has a ticket to send commands.

use std::ops::ControlFlow::{Break, Continue};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::Run;
use super::followed::{Followed, Status};
use super::job::Job;
use super::order::{just_before, polling_priority};
use super::record::cas::Version;
use super::record::format::TryState;
use super::record::reconcile::MarkState;
use super::retry_policy::{POLL_INTERVAL, READ_EVERY, RetryPolicy};
use super::ticker::SLOW_STORE;
use crate::clock::unix_millis;
use crate::jobs::failure::describe_panic;
use crate::jobs::schedule::Tick;
use crate::jobs::shared::Ticket;
use crate::jobs::standby::Standby;
use crate::lock::Locker;
use crate::store::StoreError;
use crate::telemetry::{Details, Event};

/// A job may shorten its lock TTL so that a crashed run can be retried sooner, but not below this
/// value. With a lower TTL, a brief Redis stall would make runs lose their locks. With 3 s, two
/// renewal attempts fit in a third of the TTL, even if both take the default `command_timeout`.
const SHORTEST_TTL: Duration = Duration::from_secs(3);
const AT_LIMIT: &str = "the job waited for a free max_concurrent slot until its start_within deadline passed: raise \
     max_concurrent or start_within";

impl Job {
    pub(super) async fn follow<F: Future<Output = Result<(), String>>>(
        &mut self,
        tick: Tick,
        work: &mut impl FnMut(Run) -> F,
    ) {
        let locker = self.locker_for(&tick);
        let standby = Standby::new(&locker, &self.key);
        if self.record.knows_of_a_run() {
            standby.found_held();
        }
        let retries = RetryPolicy::new(&tick, self.max_tries);
        let retry_after = retries.poll_interval_among(self.group.size());
        self.last_tried_here.get_or_insert(just_before(&tick));
        let priority = self.priority_for(&tick);
        let mut followed = Followed {
            tick,
            standby,
            locker,
            retries,
            priority,
            retry_after,
            was_at_limit: false,
            polled_key: None,
            waited_for_store: Mutex::default(),
            inherited_delay: self.ticker.delay_past(tick.due),
            waited_for_key: Duration::ZERO,
        };
        // If `max_concurrent` tickets are scarce, read the job's record first to check that its
        // Redis Cluster node is reachable. Otherwise the job could occupy a ticket, and block other
        // jobs, while its commands time out.
        let mut status = if self.competes_to_run() { Status::Unread } else { Status::Open };
        if self.has_failed {
            let time_left = self.time_left(&tick).unwrap_or_default();
            let extra_delay = followed.retries.extra_delay().min(time_left / 4);
            self.signalled.run_until_cancelled(sleep(extra_delay)).await;
        }
        while status != Status::Succeeded && !self.signalled.is_cancelled() {
            if self.ticker.now() < tick.due {
                return self.ticker.put_back(&tick);
            }
            // Catch panics from the work's destructor or the metrics recorder, so that they do not
            // terminate the job's loop.
            let next = AssertUnwindSafe(self.advance(&mut followed, status, work)).catch_unwind().await;
            let next = next.unwrap_or_else(|panic| {
                let reason = describe_panic(&*panic);
                self.metrics
                    .write(Event::RunFailed, Details { reason: Some(&reason), ..Details::of_tick(tick.due) });
                self.time_left(&tick).map(|_| Status::Paused(followed.retries.pause))
            });
            let Some(next) = next else { break };
            // A job's store commands have priority only until it knows how its first attempt to run
            // turned out. The two transitions below are part of that attempt. After any other,
            // lower the priority, so that this job's polling does not delay the first attempts of
            // other jobs.
            if !matches!(
                (status, next),
                (Status::Unread, Status::Open) | (Status::Open, Status::HolderUnknown)
            ) {
                followed.priority = polling_priority(&followed.tick);
            }
            // Forget the holder after a run or a pause. Otherwise the tries of other instances
            // would make the key look contended.
            if !matches!(next, Status::HolderUnknown | Status::HeldByNonJob) {
                followed.polled_key = None;
            }
            status = next;
        }
        if followed.was_delayed_by_store() {
            self.ticker.note_slow_store();
        }
    }

    /// Advances the tick's state machine: either tries to run the job, or waits and re-reads the
    /// status. Returns the new status, or `None` if the job should stop tracking this tick.
    async fn advance<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        status: Status,
        work: &mut impl FnMut(Run) -> F,
    ) -> Option<Status> {
        let signalled = self.signalled.clone();
        if matches!(status, Status::Open | Status::HeldByNonJob) {
            // No retry follows the last try, so its locks have the full TTL.
            if followed.retries.is_last(self.record.tries_of(&followed.tick).saturating_add(1)) {
                followed.locker = self.locker.clone();
                followed.standby.use_locker(&self.locker);
            }
            let admitted = signalled.run_until_cancelled(pin!(self.admit(followed, status))).await?;
            return Some(match admitted {
                Continue(admitted) => Box::pin(self.try_tick(followed, admitted, work)).await,
                Break(status) => status,
            });
        }
        let next = signalled.run_until_cancelled(pin!(self.wait_and_read(followed, status))).await?;
        let tick = followed.tick;
        if next == Status::Succeeded || self.time_left(&tick).is_some() {
            return Some(next);
        }
        if next == Status::ThisTickRunning {
            self.record.overruns(tick.due);
        } else if followed.was_at_limit {
            self.record.miss(tick.due, AT_LIMIT);
        } else if followed.was_delayed_by_store() || self.ticker.was_delayed_past(tick.due) {
            self.record.miss(tick.due, SLOW_STORE);
        } else {
            self.record.miss(tick.due, "no run succeeded before the start_within deadline");
        }
        None
    }

    /// Waits until the status may have changed. Returns whether the job saw its key become free.
    async fn wait(&mut self, followed: &Followed, status: Status) -> bool {
        let time_left = self.time_left(&followed.tick).unwrap_or_default();
        let limit = match status {
            Status::Unread => return false,
            Status::Paused(pause) => {
                sleep(pause.min(time_left)).await;
                return false;
            }
            Status::HolderUnknown if followed.priority == polling_priority(&followed.tick) => {
                followed.retry_after
            }
            Status::HolderUnknown => followed.retries.poll_interval(),
            _ => followed.retries.pause.clamp(POLL_INTERVAL, READ_EVERY),
        };
        if let Ok(_watching) = self.group.watching.try_acquire() {
            let vacant = Box::pin(followed.standby.until_vacant(followed.retries.poll_interval()));
            return timeout(limit.min(time_left), vacant).await.is_ok();
        }
        followed.standby.found_held();
        // Too many jobs are already watching their locks for a release, so this job polls instead.
        // Wake up early enough to retry the run if it fails on another instance.
        let limit = limit.min(followed.retries.pause.max(followed.retry_after)).min(time_left);
        if status == Status::ThisTickRunning {
            self.poll_mark(followed, limit).await;
        } else {
            sleep(limit).await;
        }
        false
    }

    /// Waits until the run on another instance has ended, for about `limit` at most.
    ///
    /// Until this instance has seen the success, it would repeat the run if Redis lost its data.
    /// The job therefore polls as often as the number of jobs allows. Each poll reads only the
    /// per-tick lock (the mark), because reading the record too would double the number of
    /// commands.
    async fn poll_mark(&self, followed: &Followed, limit: Duration) {
        let end = self.locker.now() + limit;
        while self.locker.now() + followed.retry_after < end {
            sleep(followed.retry_after).await;
            let _ticket = followed.timed(|| self.group.store_ticket(polling_priority(&followed.tick))).await;
            let mark = Box::pin(self.record.mark(unix_millis(followed.tick.due))).await;
            if !matches!(mark, Ok(MarkState::Held)) {
                return;
            }
        }
        sleep(end.since(self.locker.now())).await;
    }

    async fn wait_and_read(&mut self, followed: &Followed, status: Status) -> Status {
        let is_vacant = self.wait(followed, status).await;
        let ticket = match status {
            Status::Unread => followed.timed(|| self.group.queue_for_store(followed.priority)).await,
            _ => followed.timed(|| self.group.store_ticket(followed.priority)).await,
        };
        match Box::pin(self.read_status(followed, ticket)).await {
            // The job found its key locked, yet the store shows no scheduled run, so the holder was
            // probably a request. Join the lock's wait queue next. Without queueing, the job could
            // keep losing the race to new requests.
            Ok(Status::Open) if status == Status::HolderUnknown => Status::HeldByNonJob,
            // A run holds two locks: the job's key and a per-tick lock. If its process is killed,
            // the key expires slightly earlier, so the key is free while the run still looks
            // active. Sleep, to avoid a busy loop until the second lock expires.
            Ok(next @ (Status::ThisTickRunning | Status::OtherTickRunning)) if is_vacant => {
                sleep(
                    followed.retries.poll_interval().min(self.time_left(&followed.tick).unwrap_or_default()),
                )
                .await;
                next
            }
            Ok(next) => next,
            // The read failed and the start window has closed, but another instance was last seen
            // running this tick. That run may still succeed, so do not count the tick as missed
            // yet.
            Err(_) if status == Status::ThisTickRunning && self.time_left(&followed.tick).is_none() => status,
            // The read failed, so this job's cluster node may be down. Retry later instead of
            // taking a `max_concurrent` ticket that other jobs are waiting for.
            Err(_) if self.window_tickets(&followed.tick).has_waiters() || self.group.runs.has_waiters() => {
                followed.later()
            }
            // Try to acquire the key anyway. If the store is down, that attempt logs the error.
            Err(_) => Status::Open,
        }
    }

    pub(super) async fn read_status(
        &mut self,
        followed: &Followed,
        _ticket: Ticket,
    ) -> Result<Status, StoreError> {
        let due = followed.tick.due;
        let version = self.record.reconcile(Some(due)).await?;
        let status = self.status_by(&version, followed);
        if !matches!(status, Status::Open | Status::Paused(_)) {
            return Ok(status);
        }
        // The job's record shows no run in progress, but the per-tick lock (the mark) can know more.
        // A run takes its mark before it writes the record, and the mark shows a success even if the
        // record could not be written and now says `crashed`.
        Ok(match self.record.mark(unix_millis(due)).await? {
            MarkState::Free => status,
            MarkState::Held => Status::ThisTickRunning,
            MarkState::Finished => {
                self.record.succeeded(due);
                Status::Succeeded
            }
        })
    }

    pub(super) fn status_by(&self, version: &Version, followed: &Followed) -> Status {
        let tick = unix_millis(followed.tick.due);
        match version.record {
            Some(record) if record.has_succeeded(tick) => Status::Succeeded,
            Some(record) if record.state == TryState::Running && record.tick == tick => {
                Status::ThisTickRunning
            }
            Some(record) if record.state == TryState::Running => Status::OtherTickRunning,
            record => match followed.retries.wait(record, version.age, &self.locker) {
                Duration::ZERO => Status::Open,
                pause => Status::Paused(pause),
            },
        }
    }

    /// How much time is left to start or retry a run of `tick`. `None` if it is too late.
    pub(super) fn time_left(&mut self, tick: &Tick) -> Option<Duration> {
        self.record.window_of(tick).checked_sub(tick.age(self.ticker.now())).filter(|left| !left.is_zero())
    }

    /// Returns a copy of the locker with a TTL short enough that a crashed run can be retried. For
    /// example, if the run must start within 20 s, the TTL is capped at half of that, 10 s. The cap
    /// is never below `SHORTEST_TTL` or three times `command_timeout`.
    ///
    /// A shorter TTL lets a shorter stall stop a run. There is therefore no cap if the user chose the
    /// TTL, or if even the shortest TTL outlasts the window.
    fn locker_for(&self, tick: &Tick) -> Locker {
        let settings = self.locker.settings();
        let shortest = SHORTEST_TTL.max(settings.command_timeout() * 3);
        let ttl = (tick.retry_window / 2).max(shortest);
        if settings.is_ttl_chosen() || tick.retry_window <= shortest || ttl >= settings.ttl() {
            return self.locker.clone();
        }
        // The builder rounds the TTL down to whole milliseconds, which can put it just below the
        // required three `command_timeout`s. If `build` fails, keep the original settings.
        self.locker.with_settings(settings.to_builder().ttl(ttl).build().unwrap_or_else(|_| settings.clone()))
    }
}
