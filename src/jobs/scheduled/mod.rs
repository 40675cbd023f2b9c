//! A job that runs on one instance at each tick of a schedule: [`Locker::run_on_schedule`].
//!
//! Each job uses three kinds of key in the store. Their names are defined in `key/job.rs`.
//!
//! | key | is | afterwards |
//! |---|---|---|
//! | the job's *key* | a lock held during each run, so that runs do not overlap | released |
//! | a tick's *mark* | a lock held during each try, which shows that the process running the try is alive | kept after a success, and flagged as finished |
//! | the *record* | the last successful tick, and the latest tick's try count | kept for a week after the next tick |
//!
//! **Each try is counted in the record before its work begins,** so even a try that crashes the
//! process counts towards `max_tries`. **A tick is skipped if it or a later tick has already
//! succeeded,** so changing the schedule does not repeat past runs.
//!
//! The mark is an ordinary lock, so the engine renews it, and can flag it as finished afterwards if
//! a run succeeds during an outage. A job holds no lock while it waits to retry, so manual runs and
//! requests can lock its key between tries.
//!
//! Every instance tracks a tick until it knows the result. All instances therefore export the same
//! gauges, and any of them can retry a run that was killed.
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
//! When the tick's start window closes, the job reads the record again. If a run has begun and may
//! be retried, the job goes on until one TTL before the next tick, and so does a process that starts later.
//! Otherwise that read is the last. The tick counts as
//! missed unless a try has succeeded, or is still running and goes on to succeed.
//!
//! The transitions depend on three inputs: the clock (`NextTick`), the record (`TryState`) and the
//! per-tick lock (`MarkState`). The similar enum `RunOutcome` labels a run's result in the metrics.
//!
//! | module | purpose |
//! |---|---|
//! | `job`, `ticker` | the loop over the ticks, and the sleep between them |
//! | `follow`, `followed` | the transitions above, and their state |
//! | `admission` | the tickets and the key that a try needs |
//! | `order` | the start order of jobs that are due at the same time |
//! | `run` | runs one try |
//! | `late_retry` | stops a retry that would delay the next tick |
//! | `pacing` | slows down an instance on which every run fails |
//! | `retry_policy` | when the next try may start |
//! | `record` | the job's state in the store |

mod admission;
mod follow;
mod followed;
mod job;
mod late_retry;
mod order;
mod pacing;
mod record;
mod ticker;
mod retry_policy;
mod run;

use std::time::Duration;

use futures_util::FutureExt;
use tower::BoxError;

use self::job::Job;
use super::failure::describe;
use super::schedule::Schedule;
use crate::clock::WallTime;
use crate::key::LockKey;
use crate::lock::{HeldLock, Locker, boxed_work};

/// The maximum tolerated clock skew between instances. It is used in two ways.
///
/// A successful run keeps its per-tick lock for this long after the deadline for starting the run,
/// so that an instance with a slow clock does not repeat the run.
///
/// A job's record is ignored if it is dated more than this far in the future, because the clock of
/// its writer must have been wrong.
const CLOCK_DIFFERENCE: Duration = Duration::from_mins(5);

impl Locker {
    /// Runs `work` at each tick of `schedule`, on one instance. Spawn the returned future on every
    /// instance.
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    /// use tower_redis_lock::{Locker, MemoryStore, Run, Schedule};
    ///
    /// const HOUR: Duration = Duration::from_hours(1);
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
    /// A run must start within its tick's *window*, which lasts for an hour or until the next tick,
    /// whichever is shorter. **A run that has begun may be retried after its window,** while a try is
    /// left. [`start_within`](Schedule::start_within) sets one limit for both.
    ///
    /// Retries after the window end one TTL and one `command_timeout` before the next tick, so that
    /// the tick starts on time. Such a retry that is still running is then stopped as at `max_hold`,
    /// whatever that setting is. With [`OnLost::Notify`](crate::OnLost::Notify), the next tick waits
    /// until the retry returns.
    ///
    /// | event | effect |
    /// |---|---|
    /// | no instance can start at the tick | the run starts late, but only within [`start_within`](Schedule::start_within) |
    /// | several ticks were missed | only the newest one runs |
    /// | the schedule is changed | ticks older than the last successful one are skipped |
    /// | `work` returns an error or panics | the failure is logged. After [a pause](Schedule::max_tries), the run is retried, on another instance if there is one |
    /// | the process is killed | once the locks expire, another instance logs the crash and retries. From the second crash on, each retry follows a pause |
    /// | the lock is lost | `work` is stopped, unless [`OnLost::Notify`](crate::OnLost::Notify) is set; one instance tries again |
    /// | [`max_tries`](Schedule::max_tries) is reached | the tick is abandoned, and counts as missed once its window has closed |
    /// | [`serve_until`](Self::serve_until) receives its shutdown signal | no new run starts; the future completes when the current run ends |
    /// | [`drain`](Self::drain) is called | as above, and [`Run`] notifies `work` of the shutdown. A run that [stops early](Run::is_shutting_down) needs a retry. After the signal, `serve_until` waits at most a tenth of its timeout before it starts draining |
    /// | the schedule has no more ticks | the future ends |
    ///
    /// A killed run can be retried only after its locks expire, so a short window
    /// [shortens the default TTL](Schedule::start_within). The job never shortens it below
    /// three times `command_timeout`.
    ///
    /// Between ticks, a wrong password or a dead Redis raises no alert, and is not logged. Call
    /// [`check`](Self::check) at startup, and monitor Redis itself.
    ///
    /// A run holds two locks: the job's key, and a lock for its tick. A drain or a lock loss
    /// therefore logs two lines for one run.
    ///
    /// A run is stopped after 1 hour, or at the next tick if that is later, but after 7 days at the
    /// latest. It then counts as a failure, and its threads and spawned tasks continue. A run that
    /// finishes anyway keeps its result. Set [`max_hold`](crate::LockSettingsBuilder::max_hold) if a run
    /// needs longer, or to retry a run that hangs before the next tick.
    ///
    /// # When a tick can run twice
    ///
    /// - A run fails, or is interrupted by a crash, a lost lock or a drain timeout. The run is then
    ///   retried from its beginning, if time and a try are left.
    /// - Redis loses its data or is unreachable while a run is in progress or finishing.
    /// - Redis loses its data after a run, and another instance then reaches the same tick within
    ///   `start_within`. That instance may be late because it has just started, was paused, had
    ///   other jobs to run first, or has a clock that is behind.
    /// - Redis goes back to a snapshot from during a run, and an instance starts before the next tick.
    /// - Redis loses its data before every instance has seen the success. That takes up to 0.5 s.
    ///   If over 500 jobs share a name, it takes 1 ms per job, up to 5 s.
    /// - The clocks of two instances differ by more than 5 minutes.
    ///
    /// If duplicate runs are costly, save [`Run::due`] in the same database transaction as the
    /// job's work, and skip any tick that is already saved.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `work` is dropped and its locks are left to expire. This process
    /// then stops reporting the job's deadline in its metrics. Other instances treat a dropped run as a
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

    /// Like [`run_on_schedule`](Self::run_on_schedule), but identifies the job by `key`, for
    /// example to run one report per tenant. The returned future borrows neither the locker nor the
    /// key.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::{Locker, MemoryStore, Schedule, lock_key};
    ///
    /// # async fn send_report(tenant: u64) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "billing:prod:")?;
    /// let reports = locker.with_name("reports");
    /// let nightly = Schedule::every(Duration::from_hours(24))?;
    /// for tenant in [7, 8] {
    ///     let key = lock_key!("report", tenant)?;
    ///     tokio::spawn(reports.run_on_schedule_for(&key, nightly.clone(), move |_run| send_report(tenant)));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each run holds `key`, so a manual run or a request that locks the same key never overlaps
    /// with a scheduled run. If the key is busy when a tick is due, the job queues for it and
    /// starts late. If the key is a [semaphore](LockKey::at_most), a run takes only the first
    /// permit, so requests holding the other permits can still overlap with the run.
    ///
    /// The `lock` label in metrics and logs is this locker's [name](Self::with_name). Choose a name
    /// that no route uses. Jobs with the same name share their time series, and the gauges show
    /// whichever job has the earliest deadline. Log lines identify each job by its [hashed
    /// key](Self::shown_key).
    ///
    /// Only a few dozen jobs with the same name send store commands concurrently. If thousands are
    /// due together, they start slightly late instead of overloading the store and causing requests
    /// to be rejected. To also limit how many jobs run concurrently, set
    /// [`Schedule::max_concurrent`].
    ///
    /// The limit on commands does not cover a job whose key passes between other callers. It joins
    /// that key's queue on every instance, and sends as many commands as a waiting request does.
    ///
    /// Two jobs with the same key count as one job, so a run of one can make the other skip its
    /// tick. If both use the same locker, an error is logged.
    ///
    /// The [`at_most`](LockKey::at_most) of `key` is ignored, because the runs of one job never overlap. To limit
    /// how many jobs run at a time, use [`Schedule::max_concurrent`].
    ///
    /// # Recipe: a job for each tenant
    ///
    /// This loop keeps one job for each tenant in the database. It removes a job by aborting its task,
    /// which must happen on every instance.
    ///
    /// ```
    /// use std::collections::{HashMap, hash_map::Entry};
    /// use std::time::{Duration, SystemTime};
    /// use tokio::task::JoinHandle;
    /// use tower_redis_lock::{LockSettings, Locker, Schedule, lock_key};
    ///
    /// type Error = Box<dyn std::error::Error + Send + Sync>;
    /// type Jobs = HashMap<u64, (Plan, JoinHandle<()>)>;
    ///
    /// #[derive(PartialEq)]
    /// struct Plan {
    ///     time_of_day: Duration,
    ///     since: SystemTime, // the last activation or change: earlier ticks are not owed
    /// }
    ///
    /// // Spawn this on every instance.
    /// async fn run_reports(locker: Locker, db: Pool) {
    ///     let reports = locker.with_name("reports"); // once, so that all jobs share one limit for log lines
    ///     let mut jobs = Jobs::new();
    ///     loop {
    ///         if let Err(error) = update_reports(&reports, &db, &mut jobs).await {
    ///             eprintln!("reports not updated: {error}");
    ///         }
    ///         tokio::time::sleep(Duration::from_mins(1)).await;
    ///     }
    /// }
    ///
    /// async fn update_reports(reports: &Locker, db: &Pool, jobs: &mut Jobs) -> Result<(), Error> {
    ///     let tenants = tokio::time::timeout(Duration::from_mins(1), load_tenants(db)).await??;
    ///     for (_, (_, job)) in jobs.extract_if(|id, (plan, _)| tenants.get(id) != Some(plan)) {
    ///         job.abort(); // removed or changed
    ///     }
    ///     // By default, ten reports that hang would stop all others for a day.
    ///     let settings = LockSettings::builder().max_hold(Duration::from_mins(2)).build()?;
    ///     let reports = reports.with_settings(settings);
    ///     let daily = Schedule::every(Duration::from_hours(24))?.max_concurrent(10);
    ///     for (id, plan) in tenants {
    ///         let Entry::Vacant(entry) = jobs.entry(id) else { continue };
    ///         let schedule = daily.clone().offset(plan.time_of_day).not_before(plan.since);
    ///         let (key, db) = (lock_key!("report", id)?, db.clone());
    ///         let work = move |_run| send_report(db.clone(), id);
    ///         entry.insert((plan, tokio::spawn(reports.run_on_schedule_for(&key, schedule, work))));
    ///     }
    ///     Ok(())
    /// }
    ///
    /// // Your code:
    /// #[derive(Clone)]
    /// struct Pool;
    /// async fn load_tenants(_db: &Pool) -> Result<HashMap<u64, Plan>, Error> { todo!() }
    /// async fn send_report(_db: Pool, _tenant: u64) -> Result<(), Error> { Ok(()) }
    /// ```
    ///
    /// Follow three rules:
    ///
    /// 1. Set `max_concurrent` to how many jobs one process can handle, such as the size of its
    ///    database pool. Additional jobs wait, and miss their tick if the window closes first.
    ///    [`Schedule::max_concurrent`] shows how long the window must be.
    /// 2. Set `max_hold` well above your slowest report. A run that takes longer is cancelled, and
    ///    counts as a failure. By default, a run that hangs counts towards `max_concurrent` until
    ///    the next tick.
    /// 3. Make `send_report` safe to repeat, because a run that fails or is killed after sending is
    ///    retried. For example, build an idempotency key from the tenant and [`Run::due`].
    ///
    /// # Changing or removing a tenant
    ///
    /// In the recipe above, changing a tenant's `Plan` skips that tenant's pending report, and can
    /// cause an [extra run](Schedule::not_before). To avoid both, change the plan after that day's
    /// report is sent, and set `Plan::since` to the next midnight.
    ///
    /// If you abort a removed tenant's job during a run, another instance can log `job interrupted`
    /// and repeat the run. Each run should therefore check that its tenant still exists.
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
        let work =
            move |run| boxed_work(|| work(run)).map(|result| result.map_err(|error| describe(&error.into())));
        Job::new(self.clone(), key, schedule).run(work)
    }
}

/// The argument that [`Locker::run_on_schedule`] passes to its `work` closure. Gives access to the
/// run's due time, its lock and the shutdown state.
///
/// A `Run` does not keep the lock, but a clone of [`held`](Self::held) does.
#[derive(Debug)]
pub struct Run {
    due: WallTime,
    held: HeldLock,
}

// A task that awaits `shutting_down` would block all retries if its `Run` kept the lock.
impl Clone for Run {
    fn clone(&self) -> Self {
        Self { due: self.due, held: HeldLock::lending(self.held.hold()) }
    }
}

impl Run {
    /// The tick that this run is for. It is the same on all instances, even if the run is late or
    /// repeated.
    pub fn due(&self) -> WallTime {
        self.due
    }

    /// The job's lock. Its [fencing token](HeldLock::fencing_token) grows from run to run. A clone
    /// keeps the lock, so no later run or retry starts while a task or thread has one.
    pub fn held(&self) -> &HeldLock {
        &self.held
    }

    /// Whether [`Locker::drain`] was called. [`Locker::serve_until`] starts its
    /// drain at most a tenth of its timeout after the signal.
    ///
    /// Check this between the steps of a long run, as the [guide](crate::guide::jobs#scheduled-jobs)
    /// shows. A run that does not check continues until the drain times out. A drain does not refuse
    /// the locks that the run acquires. The drain does refuse those of a task that the run has spawned,
    /// unless that task [counts as a holder](Locker::drain).
    ///
    /// To stop early, return an error. The run then counts as a try, but not as a failure in the
    /// metrics. Another instance does the rest, unless the next tick or a chosen
    /// [`start_within`](Schedule::start_within) comes first. With [`max_tries(1)`](Schedule::max_tries),
    /// continue instead of stopping early, because the run may still finish before the drain times out.
    pub fn is_shutting_down(&self) -> bool {
        self.held.hold().draining().is_cancelled()
    }

    /// Waits until [`Locker::drain`] is called. Returns immediately if
    /// it has already been called. [`is_shutting_down`](Self::is_shutting_down) says when a run
    /// should stop early.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped and called again at any time.
    pub async fn shutting_down(&self) {
        self.held.hold().draining().cancelled().await;
    }
}
