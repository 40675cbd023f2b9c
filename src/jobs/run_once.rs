//! Runs a job once per period across all instances: [`Locker::run_once`].

use std::future::Future;
use std::time::Duration;

use tokio::task::yield_now;

use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::{AcquireOptions, HeldLock, IfDown, IfHeld, Locker, boxed_work};
use crate::telemetry::{CountedRun, Details, Event, RunOutcome};

impl Locker {
    /// Runs `work` unless another instance is running it or ran it less than `at_least` ago. Call
    /// this method on every instance. For a periodic job, prefer
    /// [`run_on_schedule`](Self::run_on_schedule).
    ///
    /// **Use a key that nothing else locks.** The job is skipped, with the result `None`, whenever
    /// the key is locked, even by an unrelated request. If the job must not overlap with requests
    /// for some resource, lock that resource separately inside `work`, using
    /// [`with_lock`](Self::with_lock).
    ///
    /// **`None` does not mean that the job is done.** The holder may still be working, or may be dead:
    /// the lock of a killed process stays for up to one TTL, 30 s by default. The same can happen
    /// after a panic that ends the process. The job is done only if its [`holder`](Self::holder)
    /// [has finished](crate::Holder::is_finished).
    ///
    /// This function for a cron program returns `Ok` only when an instance has sent the invoices of
    /// `day`. The key names that work, so a late success for one day does not skip the next day:
    ///
    /// ```
    /// use std::time::Duration;
    /// use tokio::time::sleep;
    /// use tower_redis_lock::{Locker, lock_key};
    ///
    /// const AT_LEAST: Duration = Duration::from_secs(7 * 24 * 3600); // how long a repeat for a day is skipped
    /// // Stops a run that hangs. Keep it below `AT_LEAST`, or each waiting instance repeats a slow run.
    /// const RUN_LIMIT: Duration = Duration::from_secs(3600);
    ///
    /// async fn invoice_once(locker: &Locker, day: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     let settings = locker.settings().to_builder().max_hold(RUN_LIMIT).build()?;
    ///     let (locker, key) = (locker.with_settings(settings), lock_key!("nightly", "invoices", day)?);
    ///     loop {
    ///         match locker.run_once(&key, AT_LEAST, |_held| send_invoices(day)).await? {
    ///             Some(sent) => return Ok(sent?),
    ///             None if locker.holder(&key).await?.is_some_and(|holder| holder.is_finished()) => return Ok(()),
    ///             None => sleep(Duration::from_secs(1)).await, // the holder is still working, or has died
    ///         }
    ///     }
    /// }
    ///
    /// // Your code:
    /// async fn send_invoices(_day: &str) -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// All instances must pass the same text for a day, such as `2026-12-31`, so use one format and
    /// one time zone. **A rerun passes the day that failed, not today's.** Take the day from the
    /// run's scheduled time: by the clock, a retry after midnight would use up the next day's key.
    /// Runs for different days can overlap, so `send_invoices` must send only the invoices of its day.
    ///
    /// A waiting instance takes over if the holder fails or dies. A job that keeps failing therefore
    /// runs once on each instance, so **make the work safe to repeat.** If the program must not wait,
    /// return an error instead of sleeping.
    ///
    /// **`RUN_LIMIT` or a lost lock does not stop the work's [threads, tasks, child processes and
    /// statements](crate::guide::guarantees#cancellation-and-timeouts),** which can then overlap with the
    /// next instance's run.
    ///
    /// A Redis error ends the wait, although the holder may still succeed. Let your scheduler retry a
    /// program that failed. Call [`drain`](Self::drain) before the program exits.
    ///
    /// **Return an error as a nonzero exit status, and alert on that status.** The program exits
    /// before Prometheus scrapes the failure, so `TowerLockJobFailing` does not fire, and
    /// `TowerLockHeldLeak` does not report a run that `RUN_LIMIT` stopped.
    ///
    /// If `work` returns an error, panics or is dropped, and the process keeps running, the lock is
    /// released immediately. The next call on any instance then runs the job again. If `work` returns
    /// an error, the log says only that the job failed, so log the error yourself.
    ///
    /// After a success, the lock stays held for `at_least`, measured from when it was acquired. See
    /// [`HeldLock::hold_at_least`]. An error nested inside `Ok`, such as the `Ok(Err(_))` from
    /// `timeout(limit, job())`, counts as a success.
    ///
    /// During that time, [`holder`](Self::holder) shows `(finished)`. To allow another run, call
    /// [`force_release`](Self::force_release).
    ///
    /// # How long is `at_least`?
    ///
    /// Choose a duration longer than the job takes. If the job outlasts `at_least`, an error is
    /// logged and the lock is released as soon as the job ends, so another instance can repeat it.
    ///
    /// If the key names the period, as above, `at_least` only says how long a repeat for that period
    /// is skipped. Cover the latest start on any instance: a monthly job can lock
    /// `["invoices", "2026-12"]` with an `at_least` of more than a month.
    ///
    /// The alternative is one fixed key, whose runs exclude each other. If a scheduler starts the job on
    /// all instances at the same time, use half the period: 12 hours for a nightly job. This tolerates
    /// up to 12 hours of clock skew. **With a fixed key, a late success skips the next run, without an
    /// error.** For example, if the run of 02:00 fails and is repeated at 15:00, the key stays until
    /// 03:00, so the next night's run does nothing.
    ///
    /// The job can run again if Redis loses its data, or if this instance cannot reach Redis
    /// between the end of the work and the lock's expiry. If duplicate runs are costly, record each
    /// completed run in your database, and check for that record before doing the work.
    ///
    /// # Replacing a loop with a schedule
    ///
    /// [`run_on_schedule`](Self::run_on_schedule) uses its own keys, so it cannot tell which runs a
    /// loop around this method has completed. While migrating, let the scheduled job also acquire the
    /// loop's keys. For an hourly loop with the keys `bills:running` and `bills:<hour>`:
    ///
    /// ```
    /// use std::time::{Duration, UNIX_EPOCH};
    /// use tower_redis_lock::{Locker, Run, lock_key};
    ///
    /// const HOUR: Duration = Duration::from_secs(3600);
    ///
    /// async fn bill_as_before(locker: Locker, run: Run) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     let hour = run.due().duration_since(UNIX_EPOCH)?.as_secs() / HOUR.as_secs();
    ///     let (running, key) = (lock_key!("bills", "running")?, lock_key!("bills", hour)?);
    ///     let once = |_held| locker.run_once(&key, 2 * HOUR, |_held| send_bills());
    ///     match locker.with_lock_scoped(&running, once).await?? {
    ///         Some(sent) => Ok(sent?),
    ///         None if locker.holder(&key).await?.is_some_and(|holder| holder.is_finished()) => Ok(()),
    ///         // The hourly key of a killed run can outlive its other locks.
    ///         None => Err("an unfinished run holds this hour's key".into()),
    ///     }
    /// }
    ///
    /// // Your code:
    /// async fn send_bills() -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// If an old instance is running the job, or a killed run still holds a key, `bill_as_before`
    /// fails, and the scheduler retries within the tick's window.
    /// The schedule's [`max_hold`](crate::guide::jobs#scheduled-jobs) limits the whole
    /// function. Once no instance runs the loop, call `send_bills` directly.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), except that finding the lock held is not an error. If
    /// the store is unavailable, the call retries for up to `max_wait`. Returns
    /// [`AcquireError::Lost`] if `work` was stopped because the lock was lost.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `work` is dropped and the lock is released.
    pub async fn run_once<F, T, E>(
        &self,
        key: &LockKey,
        at_least: Duration,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<Option<Result<T, E>>, AcquireError>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.context.engine.names.runs_jobs(self.metrics().name());
        let options = self.context.options(self.settings().max_wait());
        let options = AcquireOptions { if_held: IfHeld::Skip, if_down: IfDown::Ask, ..options };
        let guard = match self.run_call(key, options).await {
            Err(error) if error.is_busy() => return Ok(None),
            guard => guard?,
        };
        let mut counted = CountedRun::new(self.metrics());
        let work = boxed_work(|| work(guard.held().clone()));
        let result = guard.held().run_as_set(work).await.map_err(AcquireError::Lost)?;
        counted.ended(if result.is_ok() { RunOutcome::Succeeded } else { RunOutcome::Failed });
        match result {
            Ok(_) => {
                guard.held().hold_at_least(at_least);
                if !guard.held().hold().is_kept() {
                    self.metrics().log().write(
                        Event::JobCanRepeat,
                        Details { at_least: Some(at_least), ..Details::of(guard.held().key()) },
                    );
                }
            }
            Err(_) => self.metrics().log().of_key(Event::JobFailed, guard.held().key()),
        }
        // The result is ignored: if the store does not answer, the background task retries the
        // release.
        let _ = guard.release().await;
        if result.is_err() {
            // Yield, so that a caller retrying in a loop does not block its thread.
            yield_now().await;
        }
        Ok(Some(result))
    }
}
