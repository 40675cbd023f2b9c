//! Prevents cache stampedes. One caller fills a cache, and the others wait for its value:
//! [`Locker::single_flight`].
//!
//! No values are passed between callers, so values need not be `Clone`.

use std::future::Future;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::fill::{reported, to_end};
use super::hold_limit::limit_by_default;
use crate::clock::Moment;
use crate::error::{AcquireError, LockError, LostReason};
use crate::key::LockKey;
use crate::lock::{Filled, HeldLock, Locker, Woken, boxed_work, until_vacant};
use crate::telemetry::{AcquisitionOutcome, CallMetrics, Details, Event};

/// How often a caller waiting for a cache fill polls the lock if the store does not send change
/// notifications. The interval is short because requests are waiting for the value. Polling is
/// still cheap, because only one caller per process polls each key.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

impl Locker {
    /// Reads a value from your cache, with protection against cache stampedes. On a miss, only one
    /// caller across all instances runs `fill`. The other callers wait for it to finish, and then
    /// read the cache concurrently. A cache hit takes no lock.
    ///
    /// - `look_up` reads the cache, and returns `None` for a miss. It is called several times.
    /// - `fill` computes the value, **stores it where `look_up` finds it**, and returns it.
    ///
    /// ```
    /// use std::sync::OnceLock;
    /// use std::time::Duration;
    /// use tower::BoxError;
    /// use tower_redis_lock::{ConfigError, LockSettings, Locker, lock_key};
    ///
    /// const SLOWEST_FILL: Duration = Duration::from_secs(10);
    ///
    /// // Call this once, at startup, and pass the result to `prices`.
    /// fn for_prices(locker: &Locker) -> Result<Locker, ConfigError> {
    ///     let max_wait = locker.settings().ttl() + 2 * SLOWEST_FILL; // outlasts a crash of the holder
    ///     let settings = LockSettings::builder().max_wait(max_wait).build()?;
    ///     Ok(locker.with_name("prices").with_settings(settings))
    /// }
    ///
    /// // In production, use a cache that all instances share.
    /// async fn prices(locker: &Locker, cache: &OnceLock<String>) -> Result<String, BoxError> {
    ///     let look_up = || async { Ok(cache.get().cloned()) };
    ///     let fill = |_held| async {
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
    /// **Cancelling the caller also cancels `fill`,** for example when a client disconnects. This
    /// is fine if `fill` is quick and safe to repeat, and it lets `fill` borrow data. To keep
    /// `fill` running instead, use [`single_flight_to_end`](Self::single_flight_to_end).
    ///
    /// A `fill` that [hangs](crate::guide::jobs#work-that-hangs) is stopped after 1 hour, or at the
    /// [`max_hold`](crate::LockSettingsBuilder::max_hold) that you set. `look_up` also runs once under
    /// the lock, so give your cache client a timeout.
    ///
    /// `key` names the lock. If the cache is in the same Redis, store the value under another key.
    ///
    /// If `fill` fails, panics or is dropped, a warning is logged, and a waiting caller takes over
    /// immediately. If the process running `fill` is killed, the takeover happens when the lock
    /// expires. Callers wait for up to `max_wait`, 1 s by default. **To survive one crash, choose a
    /// `max_wait` of two fills plus the TTL:** a caller waits for the interrupted fill, for the lock
    /// to expire, and for another fill. A shorter TTL shortens that wait.
    ///
    /// Code that deletes or changes the cached value should take the same lock. Otherwise a `fill`
    /// that has already read the old data can store it afterwards.
    ///
    /// # Errors
    ///
    /// The inner error comes from this caller's own `look_up` or `fill`. The outer one is:
    ///
    /// - [`AcquireError::Contended`] if there is no value after `max_wait`,
    /// - [`AcquireError::QueueFull`] if 10,000 callers in this process are already waiting for the
    ///   key, or 50,000 are waiting across all keys; `max_waiters` does not apply,
    /// - otherwise as in [`with_lock`](Self::with_lock). `fill` never starts without the lock.
    ///
    /// A caller that had to wait checks the cache one last time before returning one of these
    /// errors.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `fill` is dropped and the lock is released.
    #[doc(alias = "singleflight")]
    pub async fn single_flight<T, E, L, F>(
        &self,
        key: &LockKey,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>>,
    {
        let fill =
            |held: HeldLock| async move { Ok(reported(&held, boxed_work(|| fill(held.clone()))).await) };
        self.fly(key, look_up, fill).await
    }

    /// Like [`single_flight`](Self::single_flight), but `fill` keeps running even if the caller is
    /// cancelled. `limit` is the timeout for `fill`, and does not cover `look_up`.
    ///
    /// Use this in handlers, where one client's disconnect would otherwise cancel the fill for all
    /// waiting callers. The fill runs as a task, so it must own its data. [`drain`](Self::drain)
    /// waits for it. If the runtime ends before the fill does, the lock stays until it expires.
    ///
    /// Losing the lock still cancels the fill, unless you follow the recipe for tokens below.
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
    ///     let max_wait = locker.settings().ttl() + 2 * FILL_LIMIT; // outlasts a crash of the holder
    ///     let settings = LockSettings::builder().max_wait(max_wait).build()?;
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
    ///     locker.single_flight_to_end(&lock_key!("prices")?, FILL_LIMIT, look_up, fill).await?
    /// }
    ///
    /// // Your code:
    /// async fn compute_prices() -> std::io::Result<String> { Ok("9.99".to_owned()) }
    /// ```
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
    ///     let max_wait = locker.settings().ttl() + 2 * fill_limit;
    ///     let settings = LockSettings::builder().on_lost(OnLost::Notify).max_wait(max_wait).build()?;
    ///     Ok(locker.with_name("token").with_settings(settings))
    /// }
    /// ```
    ///
    /// If the lock is lost, a second caller can still submit the used refresh token, which the OAuth
    /// provider rejects. The new token is also lost if the process is killed, or `limit` ends, before
    /// `fill` has stored it.
    ///
    /// # Errors
    ///
    /// Same as [`single_flight`](Self::single_flight). After `limit`, the fill is dropped, and its
    /// caller gets [`LostReason::MaxHold`]. A shorter `max_hold`, 1 hour by default, has the same
    /// effect, except with [`OnLost::Notify`](crate::OnLost::Notify). A panic in the fill propagates to its caller.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time. A fill that has started continues, and keeps the lock.
    #[doc(alias = "singleflight")]
    pub async fn single_flight_to_end<T, E, L, F>(
        &self,
        key: &LockKey,
        limit: Duration,
        look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: Send + 'static,
    {
        self.fly(key, look_up, |held| to_end(held, limit, fill)).await
    }

    async fn fly<T, E, L, F>(
        &self,
        key: &LockKey,
        mut look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<Result<T, E>, LostReason>>,
    {
        let mut look_up = move || boxed_work(&mut look_up);
        let result = match look_up().await.transpose() {
            Some(found) => Ok(found),
            // The future for a cache miss is boxed, so that it does not enlarge the future of every
            // call. Most calls find the value in the cache.
            None => {
                let mut call = CallMetrics::new(self.metrics(), self.context.engine.clock.now());
                let result = match Box::pin(self.after_miss(key, &mut call, &mut look_up, fill)).await {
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
        call: &mut CallMetrics<'_>,
        mut look_up: impl FnMut() -> L,
        fill: impl FnOnce(HeldLock) -> F,
    ) -> Result<Result<T, E>, LockError>
    where
        L: Future<Output = Result<Option<T>, E>>,
        F: Future<Output = Result<Result<T, E>, LostReason>>,
    {
        let engine = &self.context.engine;
        let key = &self.context.prefixed(key);
        let give_up = engine.clock.now() + self.settings().max_wait();
        let Some(caller) = engine.jobs.flights.join(key.clone()) else {
            self.metrics().waited_for_fill(AcquisitionOutcome::QueueFull);
            return Err(AcquireError::QueueFull.into());
        };
        // Whether this call already appears in the acquisition metrics. `run_acquisition` records
        // its own outcome. If the value turns up before any acquisition is attempted, the code
        // below records the call as skipped.
        let mut is_counted = false;
        let mut has_waited = false;
        let (guard, _permit) = loop {
            if engine.clock.now() >= give_up {
                // `max_wait` has elapsed. Make one last attempt, which either acquires the lock or
                // returns an error that identifies the holder.
                match self.run_acquisition(key, self.context.options(Duration::ZERO)).await {
                    Err(error) if error.is_busy() => {
                        let max_wait = Some(self.settings().max_wait());
                        self.metrics().log().write(Event::NoFill, Details { max_wait, ..Details::of(key) });
                        return Err(error.into());
                    }
                    guard => break (guard?, None),
                }
            }
            let mut filled = Filled::Perhaps;
            match self.wait_until(give_up, caller.wait(engine, has_waited)).await? {
                Some(Woken::Filled(announced)) => filled = announced,
                Some(woken) => {
                    // Normally only one caller per process tries the lock: the one with the permit.
                    // A store outage wakes the others too. They try without a permit, so that each
                    // of them fails immediately with the store's error.
                    let permit = if let Woken::Permit(permit) = woken { Some(permit) } else { None };
                    let options = self.context.skipping(give_up.since(engine.clock.now()));
                    match self.run_acquisition(key, options).await {
                        Err(error) if error.is_busy() => is_counted = true,
                        guard => break (guard?, permit),
                    }
                    let until = permit.as_ref().map_or(give_up, |permit| permit.expires.min(give_up));
                    match self.wait_until(until, until_vacant(&self.context, key, POLL_INTERVAL)).await? {
                        Some(()) => caller.announce(Filled::Perhaps),
                        // Callers in this process take turns waiting for the lock's release, and
                        // this caller's turn ran out before `max_wait` did. The lock is still held,
                        // so skip the cache lookup and keep waiting.
                        None if until < give_up => continue,
                        None => {}
                    }
                }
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
        let held = guard.held();
        limit_by_default(held, Duration::ZERO);
        let work = async {
            // Another caller may have filled the cache since the last miss.
            if let Some(found) = look_up().await.transpose() {
                return Ok(found.inspect(|_| caller.announce(Filled::Found)));
            }
            held.lost_reason().map_or(Ok(()), Err)?;
            Ok::<_, LostReason>(fill(held.clone()).await?.inspect(|_| caller.announce(Filled::Here)))
        };
        // A dropped fill releases its lock, because many callers wait for the next fill.
        let result = held.guarded(work).await??;
        // A failed release does not fail the call. If the store does not answer, the release is
        // retried in the background.
        let _ = guard.release().await;
        Ok(result)
    }

    /// Awaits `event`. Returns `None` if the `give_up` deadline passes first, or an error if the
    /// locker is shutting down.
    async fn wait_until<F: Future>(
        &self,
        give_up: Moment,
        event: F,
    ) -> Result<Option<F::Output>, AcquireError> {
        let engine = &self.context.engine;
        let _waiting = self.metrics().waiting_for_fill();
        tokio::select! {
            biased;
            () = engine.caller_refused() => Err(AcquireError::ShuttingDown),
            () = sleep(give_up.since(engine.clock.now())) => Ok(None),
            output = event => Ok(Some(output)),
        }
    }
}
