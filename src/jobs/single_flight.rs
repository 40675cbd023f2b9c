//! Prevents cache stampedes. One caller fills a cache, and the others wait for its value:
//! [`Locker::single_flight`].
//!
//! No values are passed between callers, so values need not be `Clone`.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::fill::reported;
use crate::clock::Moment;
use crate::error::{AcquireError, LockError};
use crate::jobs::shared::{Filled, Woken};
use crate::key::LockKey;
use crate::lock::{HeldLock, Locker, Scope, Work, WorkKind, boxed_work, current_work};
use crate::telemetry::{AcquisitionOutcome, CallMetrics, Details, Event};

/// How often a caller waiting for a cache fill polls the lock if the store does not send change
/// notifications. The interval is short because requests are waiting for the value. Polling is
/// still cheap, because only one caller per process polls each key.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The least time that callers wait by default. A TTL can be far shorter than a healthy fill.
const SHORTEST_WAIT: Duration = Duration::from_secs(90);

impl Locker {
    /// Reads a value from your cache, with protection against cache stampedes. On a miss, only one
    /// caller across all instances runs `fill`. The other callers wait for it to finish, and then
    /// read the cache concurrently. A cache hit takes no lock.
    ///
    /// - `look_up` reads the cache, and returns `None` for a miss. It is called several times.
    /// - `fill` computes the value, **stores it where `look_up` finds it**, and returns it.
    ///
    /// ```
    /// use std::sync::{Arc, OnceLock};
    /// use std::time::Duration;
    /// use tower::BoxError;
    /// use tower_redis_lock::{ConfigError, LockSettings, Locker, lock_key};
    ///
    /// const FILL_LIMIT: Duration = Duration::from_secs(10);
    ///
    /// // Call this once, at startup, and pass the result to `prices`.
    /// fn for_prices(locker: &Locker) -> Result<Locker, ConfigError> {
    ///     let settings = LockSettings::builder().max_hold(FILL_LIMIT).build()?;
    ///     Ok(locker.with_name("prices").with_settings(settings))
    /// }
    ///
    /// // In production, use a cache that all instances share.
    /// async fn prices(locker: &Locker, cache: &Arc<OnceLock<String>>) -> Result<String, BoxError> {
    ///     let look_up = || async { Ok(cache.get().cloned()) };
    ///     let cache = Arc::clone(cache);
    ///     let fill = |_held| async move {
    ///         let prices = compute_prices().await?;
    ///         Ok(cache.get_or_init(|| prices).clone())
    ///     };
    ///     locker.single_flight(&lock_key!("prices")?, look_up, fill).await?
    /// }
    ///
    /// // Your code:
    /// async fn compute_prices() -> std::io::Result<String> { Ok("9.99".to_owned()) }
    /// ```
    ///
    /// This example fails on a miss while Redis is down. The [guide's recipe](crate::guide::jobs#cache-stampedes)
    /// then computes the value without storing it.
    ///
    /// Once it has begun, `fill` continues even if its caller leaves, so it must own its data. Call
    /// [`single_flight_scoped`](Self::single_flight_scoped) for a fill that borrows, is not `Send`, or must
    /// end with its caller.
    ///
    /// **A fill is independent of the locks around its caller:** it neither keeps them, nor is cut with them. A
    /// fill that relies on such a lock needs `single_flight_scoped` too.
    ///
    /// A `fill` that [hangs](crate::guide::jobs#work-that-hangs) is stopped after 1 hour. If its caller leaves,
    /// it gets one TTL, and at least 30 s. A [`max_hold`](crate::LockSettingsBuilder::max_hold) that you set
    /// replaces both limits. `look_up` also runs once under the lock, so give your cache client a timeout.
    ///
    /// `key` names the lock. If the cache is in the same Redis, store the value under another key.
    ///
    /// The other callers wait while a fill runs. If `fill` fails, panics or is stopped, a warning is
    /// logged, and one of them takes over immediately. If the process running `fill` is killed, the
    /// takeover happens when the lock expires. The wait ends after three TTLs, and at least 90 s, or
    /// after a chosen [`max_wait`](crate::LockSettingsBuilder::max_wait). With only a chosen `max_hold`, it ends
    /// after twice that limit plus the TTL, which outlasts one crash.
    ///
    /// Code that deletes or changes the cached value should take the same lock. Otherwise a `fill`
    /// that has already read the old data can store it afterwards.
    ///
    /// # A token that can be refreshed only once
    ///
    /// Suppose `fill` exchanges a single-use OAuth refresh token. By default, losing the lock cancels
    /// `fill`, possibly before it stores the new token. To prevent that, call this method on the locker
    /// below, and store the token in your database:
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use tower_redis_lock::{ConfigError, LockSettings, Locker, OnLost};
    ///
    /// fn for_token(locker: &Locker, fill_limit: Duration) -> Result<Locker, ConfigError> {
    ///     let settings = LockSettings::builder().on_lost(OnLost::Notify).max_hold(fill_limit).build()?;
    ///     Ok(locker.with_name("token").with_settings(settings))
    /// }
    /// ```
    ///
    /// If the lock is lost, a second caller can still submit the used refresh token, which the OAuth
    /// provider rejects. The new token is also lost if the process is killed before `fill` has stored it,
    /// or if `max_hold` ends, which stops a fill even with `Notify`.
    ///
    /// # Errors
    ///
    /// The inner error comes from this caller's own `look_up` or `fill`. The outer one is:
    ///
    /// - [`AcquireError::Contended`] if there is no value when the wait ends, or immediately if the
    ///   caller runs under a lock on `key`. A guard is not recognized,
    /// - [`AcquireError::QueueFull`] if 10,000 callers in this process are already waiting for the
    ///   key, or 50,000 are waiting across all keys; `max_waiters` does not apply,
    /// - otherwise as in [`with_lock`](Self::with_lock). `fill` never starts without the lock.
    ///
    /// A caller that had to wait checks the cache one last time before returning one of these
    /// errors.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time. A fill that has begun continues in a task, as the work of
    /// [`with_lock`](Self::with_lock) does. If the runtime ends first, its lock stays until it expires.
    #[doc(alias = "singleflight")]
    pub async fn single_flight<T, E, L, F>(
        &self,
        key: &LockKey,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: 'static,
        E: 'static,
    {
        self.fly(key, WorkKind::Fill, look_up, |held, scope| async move {
            self.admit().await?;
            let fill = Box::pin(reported(held.watch(), boxed_work(|| fill(held))));
            Ok(Work::new(scope, fill).run_to_end().await??)
        })
        .await
    }

    /// Like [`single_flight`](Self::single_flight), for a `fill` that borrows, is not `Send`, or must end
    /// with its caller. If clients give up sooner than a fill takes, no fill ever completes.
    ///
    /// # Errors
    ///
    /// Same as [`single_flight`](Self::single_flight).
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `fill` is dropped, and the lock is released for the next caller.
    pub async fn single_flight_scoped<T, E, L, F>(
        &self,
        key: &LockKey,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>>,
    {
        self.fly(key, WorkKind::ScopedFill, look_up, |held, scope| async move {
            let fill = Box::pin(reported(held.watch(), boxed_work(|| fill(held))));
            Ok(Work::new(scope, fill).await??)
        })
        .await
    }

    async fn fly<T, E, L, F>(
        &self,
        key: &LockKey,
        kind: WorkKind,
        mut look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock, Arc<Scope>) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<Result<T, E>, LockError>>,
    {
        let mut look_up = move || boxed_work(&mut look_up);
        let result = match look_up().await.transpose() {
            Some(found) => Ok(found),
            // The future for a cache miss is boxed, so that it does not enlarge the future of every
            // call. Most calls find the value in the cache.
            None => {
                let mut call = CallMetrics::new(self.metrics(), self.now());
                let result = match Box::pin(self.after_miss(key, kind, &mut call, &mut look_up, fill)).await {
                    // Another caller may have cached the value even though locking failed, so check
                    // the cache once more. If the error only says that the lock is busy, skip the
                    // check: the cache was read just before that error.
                    Err(error) if !error.is_busy() => look_up().await.ok().flatten().map(Ok).ok_or(error),
                    result => result,
                };
                // A caller that acquired the lock was counted before its fill.
                match &result {
                    Err(LockError::Acquire(error)) => call.end_with::<()>(Err(error)),
                    _ => call.end(AcquisitionOutcome::Skipped),
                }
                result
            }
        };
        if !matches!(result, Ok(Ok(_))) {
            yield_now().await;
        }
        result
    }

    async fn after_miss<T, E, L, F>(
        &self,
        key: &LockKey,
        kind: WorkKind,
        call: &mut CallMetrics<'_>,
        mut look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock, Arc<Scope>) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>> + Unpin,
        F: Future<Output = Result<Result<T, E>, LockError>>,
    {
        let key = &self.prefixed(key);
        let (began, max_wait) = (self.now(), self.settings().max_wait());
        let longest_wait = self.longest_wait_for_fill(key);
        let Some(caller) = self.jobs().flights.join(key.clone()) else {
            self.metrics().waited_for_fill(AcquisitionOutcome::QueueFull);
            return Err(AcquireError::QueueFull.into());
        };
        // Whether this call already appears in the acquisition metrics. `run_acquisition` records
        // its own outcome. If the value turns up before any acquisition is attempted, the code
        // below records the call as skipped.
        let mut is_counted = false;
        let mut has_waited = false;
        let long_wait = self.long_wait();
        let (lock, _turn) = loop {
            // Only a fill that is known to run extends the wait, so a store that fails ends it as usual.
            let (end, known_until) = (began + longest_wait, caller.next_look().unwrap_or(began).max(began));
            let give_up_at = end.min(known_until + max_wait);
            if self.now() >= give_up_at {
                // One more attempt either acquires the lock or returns an error that identifies the holder.
                let is_last = self.now() >= end;
                let options = self.waiting(Duration::ZERO);
                match self.run_acquisition(key, if is_last { options } else { options.or_skip() }).await {
                    Err(error) if error.is_busy() && is_last => {
                        let details = Details { max_wait: Some(longest_wait), ..Details::of(key) };
                        self.metrics().log().write(Event::NoFill, details);
                        return Err(error.into());
                    }
                    Err(error) if error.is_busy() => {
                        caller.saw_fill(self.now());
                        is_counted = true;
                        continue;
                    }
                    lock => break (lock?, None),
                }
            }
            let mut filled = Filled::Perhaps;
            match self.wait_until(give_up_at, caller.wait(self, has_waited)).await? {
                Some(Woken::Filled(announced)) => filled = announced,
                Some(woken) => {
                    // Normally only one caller per process tries the lock: the one that has the turn.
                    // A store outage wakes the others too. They try out of turn, so that each
                    // of them fails immediately with the store's error.
                    let turn = if let Woken::Turn(turn) = woken { Some(turn) } else { None };
                    let options = self.skipping(give_up_at.since(self.now()));
                    match self.run_acquisition(key, options).await {
                        Err(AcquireError::Contended(holder) | AcquireError::LimitReached(holder)) => {
                            long_wait.note(self.metrics(), key, || Some(holder));
                            is_counted = true;
                        }
                        Err(error) if error.is_busy() => is_counted = true,
                        lock => break (lock?, turn),
                    }
                    caller.saw_fill(self.now());
                    let until = turn.as_ref().map_or(give_up_at, |turn| turn.expires.min(give_up_at));
                    match self.wait_until(until, self.until_vacant(key, POLL_INTERVAL)).await? {
                        Some(()) => caller.announce(Filled::Perhaps),
                        // Callers in this process take turns waiting for the lock's release, and
                        // this caller's turn ran out before its wait did. The lock is still held,
                        // so skip the cache lookup and keep waiting.
                        None if until < end => continue,
                        None => {}
                    }
                }
                None if give_up_at < end => continue,
                None => {}
            }
            match look_up().await {
                Ok(Some(value)) => {
                    caller.announce(Filled::Found);
                    if !is_counted {
                        self.metrics().waited_for_fill(AcquisitionOutcome::Skipped);
                    }
                    return Ok(Ok(value));
                }
                Ok(None) if filled == Filled::Here => self.metrics().log().of_key(Event::FillNotFound, key),
                Ok(None) => {}
                Err(error) => return Ok(Err(error)),
            }
            has_waited = true;
        };
        call.end(AcquisitionOutcome::Acquired);
        caller.saw_fill(self.now());
        let scope = self.scope(kind, [lock.hold()]).begin();
        // Another caller may have filled the cache since the last miss. The lookup and the fill count as
        // harmless, so that stopping them frees the lock for the many callers that wait.
        let found = Work::new(Arc::clone(&scope), look_up()).await;
        let result = match found.map_err(AcquireError::lost_before_work)?.transpose() {
            Some(found) => found.inspect(|_| caller.announce(Filled::Found)),
            None => {
                if let Some(reason) = lock.hold().lost_reason() {
                    return Err(AcquireError::lost_before_work(reason).into());
                }
                fill(HeldLock::watching(lock.hold()), scope).await?.inspect(|_| caller.announce(Filled::Here))
            }
        };
        // A failed release does not fail the call. If the store does not answer, the release is
        // retried in the background.
        let _ = lock.release().await;
        Ok(result)
    }

    /// The chosen `max_wait`, or else the time for a fill that hangs or crashes, and for another fill. By
    /// default, the first of these gets one TTL after its caller has left, and the second may take two.
    fn longest_wait_for_fill(&self, key: &LockKey) -> Duration {
        let settings = self.settings();
        if current_work::runs_under(|hold| hold.key().whole() == key && !hold.is_released()) {
            Duration::ZERO
        } else if settings.is_max_wait_chosen() {
            settings.max_wait()
        } else if settings.is_max_hold_chosen() {
            settings.max_hold().map_or(Duration::MAX, |limit| limit * 2 + settings.ttl())
        } else {
            (settings.ttl() * 3).max(SHORTEST_WAIT)
        }
    }

    /// Awaits `event`. Returns `None` if the `give_up_at` deadline passes first, or an error if the
    /// locker is shutting down.
    async fn wait_until<F: Future>(
        &self,
        give_up_at: Moment,
        event: F,
    ) -> Result<Option<F::Output>, AcquireError> {
        let _waiting = self.metrics().waiting_for_fill();
        tokio::select! {
            biased;
            () = self.until_refused() => Err(AcquireError::ShuttingDown),
            () = sleep(give_up_at.since(self.now())) => Ok(None),
            output = event => Ok(Some(output)),
        }
    }
}
