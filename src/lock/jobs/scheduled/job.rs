//! The loop of one job on one instance: it waits for a tick, and follows it until it has succeeded or
//! its window has closed. [`try_tick`](super::try_tick) makes the tries.

use std::future::{Future, pending};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Run;
use super::failure::describe_panic;
use super::ledger::{Ledger, Mark};
use super::record::State;
use super::stored::Version;
use super::ticker::{Next, Ticker};
use super::tries::{ASK_EVERY, Tries};
use crate::clock::{WallTime, unix_millis};
use crate::key::LockKey;
use crate::lock::engine::Engine;
use crate::lock::jobs::schedule::{Schedule, Tick};
use crate::lock::jobs::standby::Standby;
use crate::lock::locker::Locker;
use crate::store::StoreError;
use crate::telemetry::{Details, Event, JobMetrics};

/// A job with a short window gets a shorter ttl than its locker, but not less than this. With the
/// default `command_timeout`, two renewals can time out in each third of this ttl. With a shorter
/// ttl, a brief stall of Redis would make runs lose their lock.
const SHORTEST_TTL: Duration = Duration::from_secs(3);
/// The longest time between two reads of the record while another instance runs the job. The end of
/// the run usually frees the job's key, but other users of the key can take it at once.
pub(super) const READ_EVERY: Duration = Duration::from_secs(5);
/// The time in which a task that was aborted is dropped. A job that replaces another one with the
/// same key is reported only if the other one still exists after this time.
const TO_BE_DROPPED: Duration = Duration::from_millis(50);

pub(super) struct Job {
    pub(super) locker: Locker,
    /// The key that each run holds, without the prefix and without a limit.
    pub(super) key: LockKey,
    pub(super) metrics: JobMetrics,
    pub(super) ticker: Ticker,
    pub(super) ledger: Ledger,
    /// Cancelled when no further run may begin.
    pub(super) signalled: CancellationToken,
    /// The last try of this instance has failed, so it leaves the next tick to the others for a moment.
    /// With one try for each tick, a broken instance could otherwise lose one tick after the other.
    pub(super) has_failed: bool,
    max_tries: u32,
}

/// The tick that this instance follows.
pub(super) struct Followed {
    pub(super) tick: Tick,
    /// The job's locker, with the ttl for this tick.
    pub(super) locker: Locker,
    pub(super) standby: Standby,
    pub(super) tries: Tries,
}

/// What this instance knows about the tick that it follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    /// This instance may try now.
    Open,
    /// The job's key was held, and the job does not know by what.
    Busy,
    /// The job's key is held, but by no run. The next try queues for it.
    HeldByOthers,
    /// A try of this tick is running on another instance.
    Running,
    /// A try of another tick is running.
    Blocked,
    /// The job asks again after this time.
    Paused(Duration),
    Succeeded,
}

impl Job {
    pub(super) fn new(locker: Locker, key: &LockKey, schedule: Schedule) -> Self {
        let engine = &locker.context.engine;
        // The key without its prefix has no limit either. With a limit, runs would overlap.
        let key = locker.context.prefixed(key).without_prefix();
        let signalled = engine.shutdown.signalled.clone();
        let metrics = JobMetrics::new(
            locker.metrics(),
            &engine.names,
            locker.context.prefixed(&key),
            signalled.clone(),
        );
        Self {
            has_failed: false,
            max_tries: schedule.max_tries,
            ticker: Ticker::new(schedule.clone(), engine.clock.clone(), metrics.clone()),
            ledger: Ledger::new(locker.clone(), key.clone(), schedule, metrics.clone()),
            locker,
            key,
            metrics,
            signalled,
        }
    }

    pub(super) async fn run<F: Future<Output = Result<(), String>>>(
        mut self,
        mut work: impl FnMut(Run) -> F,
    ) {
        let _registered = self.register().await;
        let signalled = self.signalled.clone();
        let mut is_first = true;
        while let Some(next) = signalled.run_until_cancelled(self.ticker.next()).await {
            let Some(next @ (Next::Due(tick) | Next::Ahead(tick))) = next else {
                // The last tick may still be running on another instance.
                signalled.run_until_cancelled(Box::pin(catch_up(&mut self.ledger, None))).await;
                return self.metrics.write(Event::ScheduleEnded, Details::default());
            };
            if std::mem::take(&mut is_first) {
                self.metrics.write(Event::Scheduled, Details::of_tick(tick.due));
            }
            // The futures are boxed, so that a job which sleeps needs little memory.
            match next {
                Next::Due(_) => Box::pin(self.follow(tick, &mut work)).await,
                Next::Ahead(_) => tokio::select! {
                    biased;
                    () = signalled.cancelled() => {}
                    () = self.ticker.sleep_until(tick.due) => {}
                    () = async {
                        Box::pin(catch_up(&mut self.ledger, Some(tick.due))).await;
                        pending().await
                    } => {}
                },
            }
        }
    }

    /// Enters the job in the list of its engine, and logs mistakes in how it was started.
    async fn register(&self) -> Registered {
        if self.max_tries == 0 {
            self.metrics.log(Event::ScheduleBroken, &"max_tries is 0, and counts as 1");
        }
        let registered = Registered::new(&self.locker.context.engine, &self.key);
        if registered.is_shared() {
            sleep(TO_BE_DROPPED).await;
            if registered.is_shared() {
                self.metrics.write(Event::JobStartedTwice, Details::default());
            }
        }
        registered
    }

    async fn follow<F: Future<Output = Result<(), String>>>(
        &mut self,
        tick: Tick,
        work: &mut impl FnMut(Run) -> F,
    ) {
        let locker = self.locker_for(&tick);
        let standby = Standby::new(&locker, &self.key);
        if self.ledger.knows_of_a_run() {
            standby.found_held();
        }
        let mut followed = Followed { tick, standby, locker, tries: Tries::new(&tick, self.max_tries) };
        let mut status = Status::Open;
        if self.has_failed {
            let time_left = self.time_left(&tick).unwrap_or_default();
            let head_start = followed.tries.head_start().min(time_left / 4);
            self.signalled.run_until_cancelled(sleep(head_start)).await;
        }
        while status != Status::Succeeded && !self.signalled.is_cancelled() {
            if self.ticker.now() < tick.due {
                return self.ticker.put_back(&tick);
            }
            // The work's destructor or a metrics recorder can panic too, and must not end the job.
            let step = AssertUnwindSafe(self.step(&mut followed, status, work)).catch_unwind().await;
            let next = step.unwrap_or_else(|panic| {
                let reason = describe_panic(&*panic);
                self.metrics
                    .write(Event::RunFailed, Details { reason: Some(&reason), ..Details::of_tick(tick.due) });
                self.time_left(&tick).map(|_| Status::Paused(followed.tries.pause))
            });
            let Some(next) = next else { return };
            status = next;
        }
    }

    /// Tries the tick, or waits and then reads its status. Returns `None` if the job has done all that
    /// it can for the tick.
    async fn step<F: Future<Output = Result<(), String>>>(
        &mut self,
        followed: &mut Followed,
        status: Status,
        work: &mut impl FnMut(Run) -> F,
    ) -> Option<Status> {
        if matches!(status, Status::Open | Status::HeldByOthers) {
            return Some(self.try_tick(followed, status, work).await);
        }
        let signalled = self.signalled.clone();
        let next = signalled.run_until_cancelled(self.wait_and_read(followed, status)).await?;
        let tick = followed.tick;
        if next == Status::Succeeded || self.time_left(&tick).is_some() {
            return Some(next);
        }
        if next == Status::Running {
            self.ledger.overruns(tick.due);
        } else {
            self.ledger.miss(tick.due, "no run has succeeded within start_within");
        }
        None
    }

    async fn wait_and_read(&mut self, followed: &Followed, status: Status) -> Status {
        let time_left = self.time_left(&followed.tick).unwrap_or_default();
        let ask_every = followed.tries.ask_every();
        let limit = match status {
            Status::Paused(pause) => pause,
            Status::Busy => ask_every,
            _ => followed.tries.pause.clamp(ASK_EVERY, READ_EVERY),
        };
        let is_vacant = if let Status::Paused(_) = status {
            sleep(limit.min(time_left)).await;
            false
        } else {
            timeout(limit.min(time_left), followed.standby.until_vacant(ask_every)).await.is_ok()
        };
        match self.read_status(followed).await {
            // The key can be free for a moment and be taken again before the job asks, so the job
            // queues for it after any refusal.
            Ok(Status::Open) if status == Status::Busy => Status::HeldByOthers,
            // The instance of that try was killed, and its mark expires a little later than its key.
            // Without a pause, the job would find the key vacant again and again.
            Ok(next @ (Status::Running | Status::Blocked)) if is_vacant => {
                sleep(ask_every.min(self.time_left(&followed.tick).unwrap_or_default())).await;
                next
            }
            Ok(next) => next,
            // The window may close during the outage, but the running try can still succeed.
            Err(_) if status == Status::Running && self.time_left(&followed.tick).is_none() => status,
            // The next attempt to acquire the key finds out whether the store is down, and logs it.
            Err(_) => Status::Open,
        }
    }

    pub(super) async fn read_status(&mut self, followed: &Followed) -> Result<Status, StoreError> {
        let due = followed.tick.due;
        let version = self.ledger.read(Some(due)).await?;
        let status = self.status_by(&version, followed);
        if !matches!(status, Status::Open | Status::Paused(_)) {
            return Ok(status);
        }
        // Instances of version 0.1.3 write only the mark.
        Ok(match self.ledger.mark(unix_millis(due)).await? {
            Mark::Free => status,
            Mark::Held => Status::Running,
            Mark::Finished => {
                self.ledger.succeeded(due);
                Status::Succeeded
            }
        })
    }

    pub(super) fn status_by(&self, version: &Version, followed: &Followed) -> Status {
        let tick = unix_millis(followed.tick.due);
        match version.record {
            Some(record) if record.has_succeeded(tick) => Status::Succeeded,
            Some(record) if record.state == State::Running && record.tick == tick => Status::Running,
            Some(record) if record.state == State::Running => Status::Blocked,
            record => match followed.tries.wait(record, version.age, &self.locker.context.engine.clock) {
                Duration::ZERO => Status::Open,
                pause => Status::Paused(pause),
            },
        }
    }

    /// For how long a run of `tick` may still start. `None` if its window has closed.
    pub(super) fn time_left(&mut self, tick: &Tick) -> Option<Duration> {
        Some(tick.time_left(self.ticker.now())).filter(|left| !left.is_zero())
    }

    /// Returns a copy of the locker whose ttl is half the window, so that the locks of a killed
    /// instance expire in time for another try. The ttl is at least `SHORTEST_TTL` and three
    /// `command_timeout`s, but never longer than the locker's own.
    fn locker_for(&self, tick: &Tick) -> Locker {
        let settings = self.locker.settings();
        let shortest = SHORTEST_TTL.max(settings.command_timeout() * 3);
        // If even the shortest ttl outlasts the window, the locks only have to expire before they
        // block further ticks.
        let span = if tick.window > shortest { tick.window } else { tick.period.unwrap_or(Duration::MAX) };
        let ttl = (span / 2).max(shortest);
        if ttl >= settings.ttl() {
            return self.locker.clone();
        }
        // The builder rounds the ttl down to whole milliseconds. The ttl can then be less than
        // three `command_timeout`s, which the builder refuses. In that case the job uses the
        // locker's settings unchanged.
        self.locker.with_settings(settings.to_builder().ttl(ttl).build().unwrap_or_else(|_| settings.clone()))
    }
}

/// Reads the record until it shows the end of every earlier tick: when the job starts, after an
/// outage, and while a run continues after its window. Without this, the gauges would be outdated
/// until the next tick, and a run that is killed meanwhile would go unnoticed. If no tick is
/// `awaited`, the job is about to end, and gives up at an error.
async fn catch_up(ledger: &mut Ledger, awaited: Option<WallTime>) {
    let mut pause = ASK_EVERY;
    while ledger.settled().is_none() {
        let read = AssertUnwindSafe(ledger.read(awaited)).catch_unwind().await;
        let has_failed = !matches!(read, Ok(Ok(_)));
        if ledger.settled().is_some() || has_failed && awaited.is_none() {
            return;
        }
        sleep(pause).await;
        pause = (pause * 2).min(READ_EVERY);
    }
}

/// Counts a job in [`Engine::jobs`] until this is dropped.
struct Registered {
    engine: Arc<Engine>,
    key: LockKey,
}

impl Registered {
    fn new(engine: &Arc<Engine>, key: &LockKey) -> Self {
        *engine.jobs.lock().entry(key.clone()).or_default() += 1;
        Self { engine: Arc::clone(engine), key: key.clone() }
    }

    fn is_shared(&self) -> bool {
        self.engine.jobs.lock().get(&self.key).is_some_and(|count| *count > 1)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut jobs = self.engine.jobs.lock();
        match jobs.get_mut(&self.key) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(jobs.remove(&self.key)),
        }
    }
}
