//! A job that runs on one instance for each period: [`Locker::run_once`].

use std::future::Future;
use std::time::Duration;

use tokio::task::yield_now;

use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::{AcquireOptions, HeldLock, IfDown, IfHeld, Locker};
use crate::telemetry::{CountedRun, Details, Event, RunOutcome};

impl Locker {
    /// Runs `work` unless another instance is running it or ran it less than `at_least` ago. Call
    /// it on every instance. For a periodic job, prefer [`run_on_schedule`](Self::run_on_schedule).
    ///
    /// **Use a key that nothing else locks.** If a request holds the lock, the job is skipped too,
    /// and the result is `None`. A job that must not run concurrently with the requests for an
    /// order locks the order in `work`, with [`with_lock`](Self::with_lock).
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::{Locker, MemoryStore, lock_key};
    ///
    /// const HALF_A_DAY: Duration = Duration::from_secs(12 * 3600);
    ///
    /// # async fn send_invoices() -> Result<u32, std::io::Error> { Ok(7) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "billing:prod:")?;
    /// let key = lock_key!("nightly", "invoices")?;
    /// match locker.run_once(&key, HALF_A_DAY, |_held| send_invoices()).await? {
    ///     Some(result) => println!("{} invoices sent", result?),
    ///     None => println!("another instance sends them, or has sent them"),
    /// }
    /// # assert!(locker.run_once(&key, HALF_A_DAY, |_held| send_invoices()).await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If `work` returns an error, panics or is dropped, the lock is released immediately. An error
    /// is logged, without its text. If the process is killed, the lock expires after its TTL. Then
    /// the next call on any instance runs the job. After a success, the lock stays held until
    /// `at_least` has passed since it was acquired, see [`HeldLock::hold_at_least`]. An error
    /// inside `Ok`, such as the `Ok(Err(_))` from `timeout(limit, job())`, counts as a success.
    ///
    /// # How long is `at_least`?
    ///
    /// Choose a duration longer than the job takes. Otherwise every instance can run the job, one
    /// after the other, and an error is logged.
    ///
    /// For a job that another scheduler starts on all instances at the same time, use half the period: 12 hours for
    /// a nightly job. Clocks may then differ by up to 12 hours. With the whole period, the lock could expire just
    /// after the next run was skipped.
    ///
    /// If the instances start the job at different times, make the scheduled time a part of the
    /// key, such as `["invoices", "2026-12"]`, and set `at_least` to more than the period. Runs
    /// with different keys can overlap.
    ///
    /// The job can run again if Redis loses its data, or if this instance cannot reach Redis
    /// between the end of the work and the lock's expiry. If a duplicate run is costly, also record
    /// in the database that the job has run.
    ///
    /// # Errors
    ///
    /// Same as [`acquire`](Self::acquire), but a lock that is held is not an error. If the store
    /// cannot be used, this retries for up to `max_wait`. [`AcquireError::Lost`] if the lock was
    /// lost and `work` was stopped.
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
        let guard = match self.run_acquisition(key, options).await {
            Err(error) if error.is_busy() => return Ok(None),
            guard => guard?,
        };
        let mut counted = CountedRun::new(self.metrics());
        let work = work(guard.held().clone());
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
