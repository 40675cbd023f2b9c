//! Runs a job once across all instances: [`Locker::run_once`].

mod success;

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::yield_now;
use tokio::time::sleep;

use self::success::Success;
use super::standby::Standby;
use crate::error::{AcquireError, LockError, LostReason};
use crate::key::LockKey;
use crate::lock::{HeldLock, Locker, Reference, Work, WorkKind, boxed_work, current_work};
use crate::store::Holder;
use crate::telemetry::{CountedRun, Event, RunOutcome};

/// A waiting call polls the key, because a watch reports only that a key is free, and a success
/// leaves it taken. The first pause suits short work. A standby leader with a watch polls once a
/// second, and the later pauses are a little longer, so that a waiting call costs Redis less.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_millis(1100);
/// A task can keep the lock of a successful run for longer than the second key, which shows that
/// success, stays in the store. A waiting call therefore reads that key at every so many polls.
const READ_SUCCESS_EVERY: u32 = 16;

impl Locker {
    /// Runs `work` on one of the instances that call this method, and skips repeats for `skip_for`. For a periodic
    /// job, prefer [`run_on_schedule`](Self::run_on_schedule).
    ///
    /// If another instance is running the work, the call waits, and takes over if that instance fails
    /// or dies. After a success, calls skip the work for `skip_for`. After
    /// [`no_wait`](Self::no_wait), the call returns the busy error instead of waiting. No `max_wait` limits the wait.
    ///
    /// **This is not for [migrations](crate::guide::jobs#migrations),** because a release within `skip_for` would
    /// skip its own. Use [`with_lock`](Self::with_lock) for those.
    ///
    /// | result | meaning |
    /// |---|---|
    /// | `Ok(Ok(true))` | this call did the work |
    /// | `Ok(Ok(false))` | another call did the work |
    /// | `Ok(Err(_))` | `work` failed in this call. A waiting call, or the next one, runs it again |
    /// | `Err(LockError::Acquire(_))` | `work` did not start in this call |
    /// | `Err(LockError::Lost(_))` | `work` was stopped, because the lock was lost or reached `max_hold` |
    ///
    /// This function for a cron program returns `Ok` only when an instance has sent the invoices of
    /// `day`. The key names that work, so a late success for one day does not skip the next day:
    ///
    /// ```
    /// use std::time::Duration;
    /// use tower_redis_lock::{Locker, lock_key};
    ///
    /// const SKIP_FOR: Duration = Duration::from_hours(12); // how long a repeat for a day is skipped
    ///
    /// async fn invoice_once(locker: &Locker, day: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     let key = lock_key!("nightly", "invoices", day)?;
    ///     locker.run_once(&key, SKIP_FOR, |_held| send_invoices(day.to_owned())).await??;
    ///     Ok(())
    /// }
    ///
    /// // Your code:
    /// async fn send_invoices(_day: String) -> std::io::Result<()> { Ok(()) }
    /// ```
    ///
    /// All instances must pass the same text for a day, such as `2026-12-31`, so use one format and
    /// one time zone. **A rerun passes the day that failed, not today's.** Take the day from the
    /// run's scheduled time: by the clock, a retry after midnight would use up the next day's key.
    /// Runs for different days can overlap, so `send_invoices` must send only the invoices of its day.
    ///
    /// Once it has begun, `work` runs to its end and stores its success, even if this call is dropped. Call
    /// [`run_once_scoped`](Self::run_once_scoped) for work that borrows, is not `Send`, or must end with
    /// its caller.
    ///
    /// A job that keeps failing runs once on each instance, so **make the work safe to repeat.**
    ///
    /// A run is stopped after 1 hour, or after `skip_for` if that is longer, but after 7 days at the
    /// latest. Set [`max_hold`](crate::LockSettingsBuilder::max_hold) for another limit. **The work's
    /// [threads, tasks, child processes and
    /// statements](crate::guide::guarantees#cancellation-and-timeouts) are not stopped,** and can
    /// overlap with the next instance's run.
    ///
    /// Call [`drain`](Self::drain) before the program exits. **Return an error as a nonzero exit
    /// status, and alert on that status,** because the program exits before Prometheus scrapes the
    /// failure. The log says only that the job failed, so log the error yourself.
    ///
    /// Use a key that nothing else locks. Any holder that calls [`HeldLock::hold_at_least`] on it
    /// counts as a success. If the job must not overlap with requests for some resource, lock that
    /// resource separately inside `work`.
    ///
    /// # How long is `skip_for`?
    ///
    /// The period is measured from the start of the successful run. During that time,
    /// [`holder`](Self::holder) shows `(finished)`. To allow another run, call
    /// [`force_release`](Self::force_release).
    ///
    /// Choose a duration longer than the job takes. If the job outlasts `skip_for`, an error is
    /// logged. The calls that waited for it do not repeat it, but a later call does.
    ///
    /// If the key names the period, as above, cover the latest start on any instance: a monthly job
    /// can lock `["invoices", "2026-12"]` with an `skip_for` of more than a month.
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
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if `work` was stopped, or [`LockError::Acquire`] with:
    ///
    /// - [`AcquireError::Store`] if the store cannot be used for `max_wait`. A call that waits for
    ///   another holder retries for at least a TTL. That holder may still succeed.
    /// - [`AcquireError::ShuttingDown`] after [`drain`](Self::drain), even for a waiting call.
    /// - [`AcquireError::Overloaded`] as for [`with_lock`](Self::with_lock).
    /// - [`AcquireError::Contended`] if the call runs under a lock on `key`, and would wait for itself,
    ///   or after `no_wait`.
    ///
    /// # Cancel safety
    ///
    /// Same as [`with_lock`](Self::with_lock).
    pub async fn run_once<F, E>(
        &self,
        key: &LockKey,
        skip_for: Duration,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<bool, E>, LockError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: 'static,
    {
        self.admit().await?;
        let Some(lock) = self.acquire_unless_done(key).await? else { return Ok(Ok(false)) };
        let run = self.once(WorkKind::Once, &lock, key, skip_for, work).or_finish(|mut run| {
            Box::pin(async move {
                if let Some(success) = (&mut run).map(|ended| ended.ok()?.ok()).await {
                    success.announce().await;
                }
            })
        });
        end_run(run.await, lock).await
    }

    /// Like [`run_once`](Self::run_once), for work that borrows, is not `Send`, or must end with its
    /// caller.
    ///
    /// # Errors
    ///
    /// Same as [`run_once`](Self::run_once).
    ///
    /// # Cancel safety
    ///
    /// Same as [`with_lock_scoped`](Self::with_lock_scoped).
    pub async fn run_once_scoped<F, E>(
        &self,
        key: &LockKey,
        skip_for: Duration,
        work: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<bool, E>, LockError>
    where
        F: Future<Output = Result<(), E>>,
    {
        let Some(lock) = self.acquire_unless_done(key).await? else { return Ok(Ok(false)) };
        let run = self.once(WorkKind::ScopedOnce, &lock, key, skip_for, work);
        end_run(run.await, lock).await
    }

    /// Begins a run, which counts and logs its own result, because its caller may leave.
    fn once<W, F, E>(
        &self,
        kind: fn(Duration) -> WorkKind,
        lock: &Reference,
        key: &LockKey,
        skip_for: Duration,
        work: W,
    ) -> Work<OnceWork<F>>
    where
        W: FnOnce(HeldLock) -> F,
        F: Future<Output = Result<(), E>>,
    {
        let (held, key) = (HeldLock::watching(lock.hold()), key.clone());
        let scope = self.scope(kind(skip_for), [held.hold()]).begin();
        let counted = CountedRun::new(self.metrics());
        let work = boxed_work(|| work(HeldLock::keeping(held.hold())));
        Work::new(scope, OnceWork { work, counted, locker: self.clone(), held, key, skip_for })
    }

    /// Acquires `key`, however long that takes. Returns `None` if the work has succeeded.
    async fn acquire_unless_done(&self, key: &LockKey) -> Result<Option<Reference>, AcquireError> {
        self.register_job();
        let options = self.despite_outage(self.settings().max_wait());
        // The metrics count and time only this first acquisition. A wait of hours is no slow call.
        let refusal = match self.run_call(key, options).await {
            Err(error) if error.is_busy() => error,
            lock => return lock.map(Some),
        };
        let holder = holder_in(&refusal);
        if holder.is_some_and(|holder| success::is_shown_by(self, holder)) {
            return Ok(None);
        }
        let awaited = holder.and_then(Holder::token);
        if self.skips_busy_locks() || awaited.is_some_and(current_work::has_token) {
            return Err(refusal);
        }
        let is_done = || Box::pin(success::came_during_wait(self, key, options.arrived, awaited));
        let Some(lock) = Box::pin(self.take_over(key, &is_done)).await? else { return Ok(None) };
        if !is_done().await? {
            return Ok(Some(lock));
        }
        let _ = lock.release().await;
        Ok(None)
    }

    /// Waits until the holder of `key` has ended, and acquires the key unless it is in its cooldown.
    async fn take_over<F: Future<Output = Result<bool, AcquireError>>>(
        &self,
        key: &LockKey,
        is_done: &impl Fn() -> F,
    ) -> Result<Option<Reference>, AcquireError> {
        let (standby, settings) = (Standby::new(self, key), self.settings());
        standby.found_held();
        let long_wait = self.long_wait();
        let still_held = |place: &LockKey, holder| long_wait.note(self.metrics(), place, || Some(holder));
        loop {
            let is_finished = tokio::select! {
                biased;
                () = self.until_refused() => return Err(AcquireError::ShuttingDown),
                is_finished = self.until_free_or_finished(key, is_done, &still_held) => is_finished,
            };
            if is_finished {
                return Ok(None);
            }
            // The holder survives an outage of up to a TTL, so this call does too.
            let options = self.despite_outage(settings.max_wait().max(settings.ttl())).or_stand_by();
            match standby.acquire(options).await {
                Err(error) if holder_in(&error).is_some_and(Holder::is_finished) => return Ok(None),
                Err(error) if error.is_busy() => {}
                lock => return lock.map(Some),
            }
        }
    }

    /// Polls `key`. Returns `true` if its holder has finished, and `false` if the key is free or the
    /// store fails.
    async fn until_free_or_finished<F: Future<Output = Result<bool, AcquireError>>>(
        &self,
        key: &LockKey,
        is_done: &impl Fn() -> F,
        still_held: &impl Fn(&LockKey, Holder),
    ) -> bool {
        let places = self.prefixed(key).places();
        let mut polls = 0;
        loop {
            sleep(if polls == 0 { FIRST_PAUSE } else { PAUSE }).await;
            polls += 1;
            if polls % READ_SUCCESS_EVERY == 0 && is_done().await.unwrap_or(false) {
                return true;
            }
            for place in &places {
                match self.read(place).await {
                    Ok(Some(holder)) if success::is_shown_by(self, &holder) => return true,
                    Ok(Some(holder)) if holder.remaining().is_none() => {
                        self.metrics().no_expiry(place, &holder)
                    }
                    Ok(Some(holder)) => still_held(place, holder),
                    Ok(None) | Err(_) => return false,
                }
            }
        }
    }
}

/// The application's work, which returns a [`Success`] instead of `()`.
struct OnceWork<F> {
    work: Pin<Box<F>>,
    counted: CountedRun,
    locker: Locker,
    held: HeldLock,
    key: LockKey,
    skip_for: Duration,
}

impl<F: Future<Output = Result<(), E>>, E> Future for OnceWork<F> {
    type Output = Result<Success, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { work, counted, locker, held, key, skip_for } = &mut *self;
        if let Err(error) = ready!(work.poll_unpin(cx)) {
            counted.ended(RunOutcome::Failed);
            held.hold().metrics().log().of_key(Event::JobFailed, held.key());
            return Poll::Ready(Err(error));
        }
        counted.ended(RunOutcome::Succeeded);
        Poll::Ready(Ok(Success::new(locker.clone(), held.watch(), key.clone(), *skip_for)))
    }
}

/// Stores the result of a run whose caller is still there.
async fn end_run<E>(
    ended: Result<Result<Success, E>, LostReason>,
    lock: Reference,
) -> Result<Result<bool, E>, LockError> {
    match ended? {
        Ok(success) => {
            success.announce().await;
            success.release(lock).await;
            Ok(Ok(true))
        }
        Err(error) => {
            // The result is ignored: if the store does not answer, the background task retries the
            // release.
            let _ = lock.release().await;
            // Yield, so that a caller retrying in a loop does not block its thread.
            yield_now().await;
            Ok(Err(error))
        }
    }
}

fn holder_in(error: &AcquireError) -> Option<&Holder> {
    match error {
        AcquireError::Contended(holder) | AcquireError::LimitReached(holder) => Some(holder),
        _ => None,
    }
}
