//! A job that runs on one instance at each tick of a schedule: [`Locker::run_on_schedule`].
//!
//! A job has three keys in the store. `key/job.rs` has their names.
//!
//! | key | is | afterwards |
//! |---|---|---|
//! | the job's *key* | a lock during each run, so that runs do not overlap | free |
//! | the *mark* of a tick | a lock during each try of that tick, which shows that its process is alive | after a success, kept as finished |
//! | the *record* | the newest success, and the tries of the newest tick | kept for a week after the next tick |
//!
//! **A try is counted in the record before its work begins,** so a run that kills its process counts
//! too. **A tick does not run if the job has succeeded for it, or for a later one,** so a changed
//! schedule repeats nothing.
//!
//! Every instance tracks a tick until it knows the result. All instances therefore export the same
//! gauges, and any of them can retry a run that was killed. Version 0.1.3 uses only the job's key
//! and the per-tick locks (marks).
//!
//! # The states of a tick on one instance
//!
//! The names are the variants of `followed::Status`.
//!
//! ```text
//! tick is due ─────────────► Open ─────────┬─► try ─┬─ the work succeeds ──────► Succeeded
//!   │                        HeldByNonJob ─┘        ├─ the work or store fails ► Paused
//!   │ more jobs than         (queues for the key)   └─ the key is held ────────► HolderUnknown
//!   │ max_concurrent
//!   ▼
//! Unread ───────────┐                 ┌─ this tick or a later one succeeded ───► Succeeded
//! Paused ───────────┤   wait, then    ├─ a try holds this tick's mark ─────────► ThisTickRunning
//! HolderUnknown ────┼─► read the ─────┼─ a try holds another tick's mark ──────► OtherTickRunning
//! ThisTickRunning ──┤   record        ├─ a try just failed, or none is left ───► Paused
//! OtherTickRunning ─┘                 ├─ no try runs, but the key was held ────► HeldByNonJob
//!                                     └─ otherwise ────────────────────────────► Open
//! ```
//!
//! When the window closes, the job reads the record once more. The tick is missed unless it succeeded,
//! or a try that is still running succeeds. The other enums are inputs: `NextTick` comes from the clock,
//! `TryState` from the record, and `MarkState` from the mark. `RunOutcome` is a label of the metrics.
//!
//! | module | purpose |
//! |---|---|
//! | `job`, `ticker` | the loop over the ticks, and the sleep between them |
//! | `follow`, `followed` | the transitions above, and their state |
//! | `admission` | the permits and the key that a try needs |
//! | `order` | the order of jobs with the same tick |
//! | `run`, `failure` | one try, and the text of its error |
//! | `retry_policy` | when the next try may start |
//! | `record` | the job's state in the store |

mod admission;
mod failure;
mod follow;
mod followed;
mod job;
mod order;
mod record;
mod ticker;
mod retry_policy;
mod run;

use std::future::Future;
use std::time::Duration;

use futures_util::FutureExt;
use tower::BoxError;

use self::failure::describe;
use self::job::Job;
use super::schedule::Schedule;
use crate::clock::WallTime;
use crate::key::LockKey;
use crate::lock::{HeldLock, Locker};

/// The maximum clock skew between instances. The per-tick lock (the mark) of a successful tick is
/// kept this long after the tick's window, so that an instance whose clock is behind does not run
/// it again. A record that is more than this far in the future was written with a wrong clock.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(300);

impl Locker {
    /// Runs `work` at each tick of `schedule`, on one instance. Spawn it on every instance.
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    /// use tower_redis_lock::{Locker, MemoryStore, Run, Schedule};
    ///
    /// const HOUR: Duration = Duration::from_secs(3600);
    ///
    /// async fn send_bills(due: SystemTime) -> std::io::Result<()> {
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "billing:prod:")?;
    /// let nightly = Schedule::every(24 * HOUR)?.offset(2 * HOUR); // 02:00 UTC
    /// tokio::spawn(locker.run_on_schedule("bills", nightly, |run: Run| send_bills(run.due())));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// `name` identifies the job on all instances, and is the value of the `lock` label in metrics
    /// and logs. Each tick runs once, and runs do not overlap. A run holds the key
    /// [`LockKey::of_job`]. For one job per tenant, use
    /// [`run_on_schedule_for`](Self::run_on_schedule_for).
    ///
    /// | event | effect |
    /// |---|---|
    /// | no instance can start at the tick | the run starts late, but only within [`start_within`](Schedule::start_within) |
    /// | several ticks were missed | only the newest one runs |
    /// | the schedule is changed | no tick runs that is older than the last success |
    /// | `work` returns an error or panics | that is logged; after [a pause](Schedule::max_tries), it is tried again, on another instance if there is one |
    /// | the process is killed | another instance logs it when the locks have expired, and tries again. After another crash, it pauses first |
    /// | the lock is lost | `work` is stopped, unless [`OnLost::Notify`](crate::OnLost::Notify) is set; one instance tries again |
    /// | [`max_tries`](Schedule::max_tries) tries have begun | the tick is given up, and counts as missed when `start_within` has passed |
    /// | the signal of [`serve_until`](Self::serve_until) | no run starts; the future ends with the current run |
    /// | [`drain`](Self::drain) or `shutdown` | the same, and [`Run`] reports it. `serve_until` drains within a tenth of its timeout after the signal |
    /// | the schedule has no more ticks | the future ends |
    ///
    /// The *window* of a tick is `start_within`, or the time until the next tick if that is
    /// shorter. The locks of a killed process expire after half of the window, or after the TTL if
    /// that is shorter. The job never shortens the TTL below 3 s or three `command_timeout`s. If
    /// the window is no longer than that, a killed run is not repeated, and its locks expire after
    /// half of the period instead.
    ///
    /// A run holds two locks: the job's key, and a lock for its tick. A drain or a lock loss
    /// therefore logs two lines for one run.
    ///
    /// A run that hangs prevents all later ones. To limit the duration of a run, set
    /// [`max_hold`](crate::LockSettingsBuilder::max_hold). Exceeding that limit counts as a
    /// failure.
    ///
    /// # When a tick can run twice
    ///
    /// - A run is interrupted, by a crash, a loss of its lock or a drain that times out. It starts
    ///   again, unless `max_tries` is 1.
    /// - Redis loses its data during a run or at its end, or cannot be reached then.
    /// - Redis loses its data after a run, and another instance then reaches the same tick within
    ///   `start_within`. That instance may be late because it has just started, was paused, had
    ///   other jobs to run first, or has a clock that is behind.
    /// - The clocks of two instances differ by more than 5 minutes.
    ///
    /// If a duplicate run is costly, also record [`Run::due`] in the job's database transaction.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `work` is dropped and its locks are released. This process then
    /// stops reporting the job's deadline in its metrics. Other instances treat a dropped run as a
    /// crash.
    #[must_use = "the job runs only while this future is polled: pass it to `tokio::spawn`"]
    #[doc(alias = "cron")]
    pub fn run_on_schedule<W, F, E>(
        &self,
        name: &'static str,
        schedule: Schedule,
        work: W,
    ) -> impl Future<Output = ()> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        self.with_name(name).run_on_schedule_for(&LockKey::of_job(name), schedule, work)
    }

    /// [`run_on_schedule`](Self::run_on_schedule) for a job that `key` identifies, such as the report of
    /// one tenant. The future borrows neither the locker nor the key.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::{Locker, MemoryStore, Schedule, lock_key};
    ///
    /// # async fn send_report(tenant: u64) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "billing:prod:")?;
    /// let (reports, nightly) = (locker.with_name("reports"), Schedule::every(Duration::from_secs(86_400))?);
    /// for tenant in [7, 8] {
    ///     let key = lock_key!("report", tenant)?;
    ///     tokio::spawn(reports.run_on_schedule_for(&key, nightly.clone(), move |_run| send_report(tenant)));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each run holds `key`, so a manual run or a request that locks the same key never overlaps
    /// with a scheduled run. Such callers delay a tick, and the job waits its turn among them. A
    /// [limit](LockKey::at_most) of the key is ignored: a run holds only the first semaphore
    /// permit, so it does not exclude requests that hold the other permits.
    ///
    /// The label `lock` in metrics and logs is the [name](Self::with_name) of this locker. Choose a
    /// name that no route uses. Jobs with the same name share their time series: the gauges show
    /// the key with the earliest deadline, and log lines have the [digest](Self::shown_key) of the
    /// key.
    ///
    /// Only a few dozen jobs with the same name send commands to the store concurrently. If
    /// thousands are due together, they start slightly late instead of causing requests to be
    /// rejected. [`Schedule::max_concurrent`] also limits how many of them run concurrently.
    ///
    /// Two jobs with the same key count as one job, so a run of one can make the other skip its
    /// tick. If both use the same locker, an error is logged.
    ///
    /// # Cancel safety
    ///
    /// Same as [`run_on_schedule`](Self::run_on_schedule). To remove a job, drop or abort it on
    /// every instance.
    #[must_use = "the job runs only while this future is polled: pass it to `tokio::spawn`"]
    pub fn run_on_schedule_for<W, F, E>(
        &self,
        key: &LockKey,
        schedule: Schedule,
        mut work: W,
    ) -> impl Future<Output = ()> + Send + use<W, F, E>
    where
        W: FnMut(Run) -> F + Send,
        F: Future<Output = Result<(), E>> + Send,
        E: Into<BoxError>,
    {
        // Convert the error to a string immediately, so that the error type does not have to be
        // `Send`.
        let work = move |run| work(run).map(|result| result.map_err(|error| describe(&error.into())));
        Job::new(self.clone(), key, schedule).run(work)
    }
}

/// Passed to the work of [`Locker::run_on_schedule`]. Provides the run's due time and lock, and
/// reports a shutdown.
#[derive(Clone, Debug)]
pub struct Run {
    due: WallTime,
    held: HeldLock,
}

impl Run {
    /// The tick that this run is for. It is the same on all instances, even if the run is late or
    /// repeated.
    pub fn due(&self) -> WallTime {
        self.due
    }

    /// The job's lock. Its [fencing token](HeldLock::fencing_token) grows from run to run.
    pub fn held(&self) -> &HeldLock {
        &self.held
    }

    /// Whether [`Locker::drain`] or [`Locker::shutdown`] was called. To stop early and leave the tick to
    /// another instance, return an error.
    pub fn is_shutting_down(&self) -> bool {
        self.held.hold().context().engine.shutdown.begun.is_cancelled()
    }

    /// Resolves when [`Locker::drain`] or [`Locker::shutdown`] is called, or immediately if it was
    /// called before.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped and called again at any time.
    pub async fn shutting_down(&self) {
        self.held.hold().context().engine.shutdown.begun.cancelled().await;
    }
}
