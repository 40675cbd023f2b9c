//! A job's main loop on one instance: sleeps until each tick is due, then [tracks](super::follow)
//! that tick until its outcome is known.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Run;
use super::order::stagger;
use super::record::reconcile::Reconciler;
use super::retry_policy::{POLL_INTERVAL, READ_EVERY};
use super::ticker::{NextTick, Ticker};
use crate::clock::WallTime;
use crate::jobs::schedule::{Schedule, Tick};
use crate::jobs::shared::{JobGroup, Priority};
use crate::key::LockKey;
use crate::lock::Locker;
use crate::telemetry::{Details, Event, JobMetrics};

/// How long to wait before reporting two jobs with the same key as duplicates. When an application
/// aborts a job and spawns a replacement, both exist briefly until the aborted task is dropped.
const TIME_TO_ABORT: Duration = Duration::from_millis(50);

pub(super) struct Job {
    pub(super) locker: Locker,
    /// The key that each run locks. The locker's prefix and any semaphore limit (`at_most`) are
    /// removed.
    pub(super) key: LockKey,
    pub(super) metrics: JobMetrics,
    pub(super) ticker: Ticker,
    pub(super) record: Reconciler,
    /// Cancelled at shutdown, after which no new run may start.
    pub(super) signalled: CancellationToken,
    /// Whether the job's last run on this instance failed. If so, this instance delays the next run
    /// slightly, so that a healthy instance can get the lock first. With `max_tries(1)`, a broken
    /// instance that always won the lock would make every run fail.
    pub(super) has_failed: bool,
    /// The last tick that this instance tried. It starts just before the job's first tick, so that
    /// a new process does not begin with all the jobs that have been hanging for days.
    pub(super) last_tried_here: Option<u64>,
    pub(super) max_tries: u32,
    pub(super) max_concurrent: Option<u32>,
    pub(super) group: Arc<JobGroup>,
}

impl Job {
    pub(super) fn new(locker: Locker, key: &LockKey, mut schedule: Schedule) -> Self {
        // The locks of a stopped retry are left to expire, and their last renewal may be in flight.
        schedule.reserve = locker.settings().ttl() + locker.settings().command_timeout();
        // Runs must not overlap, so the key must not be a semaphore. `without_prefix` removes any
        // `at_most` limit along with the prefix.
        let key = locker.prefixed(key).without_prefix();
        let signalled = locker.stop_requested().clone();
        let metrics = locker.metrics_of_scheduled_job(&key);
        let group = JobGroup::join(&locker, locker.metrics().name());
        Self {
            has_failed: false,
            last_tried_here: None,
            max_tries: schedule.max_tries,
            max_concurrent: schedule.max_concurrent,
            ticker: Ticker::new(schedule.clone(), locker.clone(), metrics.clone()),
            record: Reconciler::new(locker.clone(), key.clone(), schedule, metrics.clone(), &group),
            group,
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
        // The tick that was last retried after its window. Each gets one such retry, so that this loop
        // cannot spin if `follow` gives up early.
        let mut resumed = None;
        while let Some(next) = signalled.run_until_cancelled(self.ticker.next()).await {
            let Some(next @ (NextTick::Due(tick) | NextTick::Ahead(tick))) = next else {
                // The schedule has ended. Wait for the result of the final run, which may still be
                // in progress on another instance.
                let late = Box::pin(catch_up(&mut self.record, &self.group, None));
                if let Some(late) = signalled.run_until_cancelled(late).await.flatten()
                    && resumed.replace(late.due) != Some(late.due)
                {
                    Box::pin(self.follow(late, &mut work)).await;
                    continue;
                }
                return self.metrics.write(Event::ScheduleEnded, Details::default());
            };
            if std::mem::take(&mut is_first) {
                self.metrics.write(Event::Scheduled, Details::of_tick(tick.due));
            }
            self.record.warn_of_future_success();
            // The futures are boxed, so that a sleeping job needs little memory.
            let tick = match next {
                NextTick::Due(_) => tick,
                NextTick::Ahead(_) => tokio::select! {
                    biased;
                    () = signalled.cancelled() => continue,
                    () = self.ticker.sleep_until(tick.due, || stagger(&self.key, &tick, self.group.size())) => continue,
                    late = async {
                        match Box::pin(catch_up(&mut self.record, &self.group, Some(tick.due))).await {
                            Some(late) if resumed != Some(late.due) => late,
                            _ => pending().await,
                        }
                    } => {
                        resumed = Some(late.due);
                        late
                    }
                },
            };
            Box::pin(self.follow(tick, &mut work)).await;
        }
    }

    /// Registers the job with its locker, and logs configuration mistakes: a limit of zero, or a
    /// duplicate key.
    async fn register(&self) -> Registered {
        if self.max_tries == 0 {
            self.metrics
                .log(Event::ScheduleBroken, &"max_tries is 0, so 1 is used instead: set it to at least 1");
        }
        if self.max_concurrent == Some(0) {
            self.metrics.log(
                Event::ScheduleBroken,
                &"max_concurrent is 0, so 1 is used instead: set it to at least 1",
            );
        }
        let registered = Registered::new(&self.locker, &self.key);
        if registered.is_shared() {
            sleep(TIME_TO_ABORT).await;
            if registered.is_shared() {
                self.metrics.write(Event::JobStartedTwice, Details::default());
            }
        }
        registered
    }
}

/// Polls the job's record until the outcome of every past tick is known. Returns a tick whose
/// window has closed, but whose run must be retried, as after a deployment.
///
/// Outcomes can be unknown at startup, after an outage, or while a run outlasts its start window.
/// Without polling, the gauges would be stale and a crashed run would go unnoticed until the next
/// tick.
///
/// `awaited` is the next tick. `None` means that the schedule has ended, in which case polling
/// stops at the first error.
async fn catch_up(record: &mut Reconciler, group: &JobGroup, awaited: Option<WallTime>) -> Option<Tick> {
    let mut pause = POLL_INTERVAL;
    while record.settled().is_none() {
        let ticket = group.store_ticket(Priority::Routine).await;
        let read = AssertUnwindSafe(Box::pin(record.reconcile(awaited))).catch_unwind().await;
        drop(ticket);
        let has_failed = !matches!(read, Ok(Ok(_)));
        if record.settled().is_some() || has_failed && awaited.is_none() {
            break;
        }
        sleep(pause).await;
        pause = (pause * 2).min(READ_EVERY);
    }
    record.late_retry()
}

/// A guard that keeps a job registered in `Jobs::scheduled`, so that duplicate keys can be detected.
struct Registered {
    locker: Locker,
    key: LockKey,
}

impl Registered {
    fn new(locker: &Locker, key: &LockKey) -> Self {
        *locker.jobs().scheduled.lock().entry(key.clone()).or_default() += 1;
        Self { locker: locker.clone(), key: key.clone() }
    }

    fn is_shared(&self) -> bool {
        self.locker.jobs().scheduled.lock().get(&self.key).is_some_and(|count| *count > 1)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut jobs = self.locker.jobs().scheduled.lock();
        match jobs.get_mut(&self.key) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(jobs.remove(&self.key)),
        }
    }
}
