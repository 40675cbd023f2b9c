//! Semaphores: a key with a limit has several concurrent holders, each of which holds one *place*
//! (permit).

use std::num::NonZeroU8;
use std::sync::Arc;

use super::LockKey;

impl LockKey {
    /// Turns the key into a distributed semaphore: up to `limit` callers can hold it concurrently,
    /// across all instances of the service. Each holds one *place* (permit).
    ///
    /// ```
    /// use std::num::NonZeroU8;
    /// use tower_redis_lock::{AcquireError, Locker, MemoryStore, lock_key};
    ///
    /// const THREE: NonZeroU8 = NonZeroU8::new(3).unwrap();
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
    /// let exports = lock_key!("exports", "acme")?.at_most(THREE);
    /// let running = [
    ///     locker.acquire_unsupervised(&exports).await?,
    ///     locker.acquire_unsupervised(&exports).await?,
    ///     locker.acquire_unsupervised(&exports).await?,
    /// ];
    /// assert!(matches!(locker.no_wait().acquire_unsupervised(&exports).await, Err(AcquireError::LimitReached(_))));
    /// # drop(running);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each key can have its own limit, for example based on a tenant's plan. If instances use
    /// different limits for the same key, as during a rollout, the highest one applies. Every
    /// acquire attempt checks all places, so keep limits below 64.
    ///
    /// After a [reported timeout](crate::guide::guarantees#cancellation-and-timeouts), or a stream whose client
    /// left, a place is freed, so that an outage downstream cannot use up the limit. A place that one call or layer
    /// has locked together with an ordinary key instead stays busy for a TTL, like that key. For a plain limit
    /// beside an order's lock, therefore use two layers or two calls.
    ///
    /// If the [layer](crate::LockLayer::at_most) has a limit too, the lower one applies. `at_most` does
    /// nothing on one of the [`places`](Self::places), or on a semaphore's
    /// [held key](crate::HeldLock::key).
    ///
    /// [Fencing tokens](crate::HeldLock::fencing_token) cannot order writes across concurrent
    /// holders, because each place has its own token sequence.
    #[must_use]
    #[doc(alias = "semaphore")]
    pub fn at_most(mut self, limit: NonZeroU8) -> Self {
        Arc::make_mut(&mut self.0).limit = Some(limit);
        self
    }

    /// Like [`at_most`](Self::at_most), but keeps a lower limit of the key.
    pub(crate) fn limited_to(self, limit: NonZeroU8) -> Self {
        if self.limit().is_some_and(|own| own <= limit) { self } else { self.at_most(limit) }
    }

    /// Returns one key for each of this semaphore's places (permits). Each can be locked like an
    /// ordinary key. The first is this key itself, without the `at_most` limit. Call this on the key
    /// that you built: a [held key](crate::HeldLock::key) names only one place.
    ///
    /// A job can get exclusive access by passing all these keys to
    /// [`Locker::with_locks`](crate::Locker::with_locks). The job's `at_most` limit must be at
    /// least as high as every other caller's: a job that locks 3 places does not stop a caller
    /// from taking a 4th. Deploy a higher limit to the job first, and a lower limit to the job
    /// last.
    ///
    /// # Example: exclusive imports
    ///
    /// Each booking of a tenant takes one of 16 places, and an import takes all of them:
    ///
    /// ```
    /// use std::{num::NonZeroU8, time::Duration};
    ///
    /// use axum::{BoxError, Router, extract::Path, routing::post};
    /// use tower_redis_lock::{KeyError, LockKey, LockLayer, LockSettings, Locker, lock_key};
    ///
    /// /// How many bookings of a tenant run at a time. Bookings and imports must use the same limit.
    /// const BOOKINGS: NonZeroU8 = NonZeroU8::new(16).unwrap();
    /// /// How long an import waits. Choose more than the TTL of 30 s plus the slowest booking.
    /// const IMPORT_WAIT: Duration = Duration::from_secs(45);
    /// /// Stops an import job that hangs, which would block all bookings. The route has this limit by default.
    /// const IMPORT_LIMIT: Duration = Duration::from_mins(5);
    ///
    /// fn tenant_key(tenant: u64) -> Result<LockKey, KeyError> {
    ///     Ok(lock_key!("tenant", tenant)?.at_most(BOOKINGS))
    /// }
    ///
    /// fn routes(locker: Locker) -> Router {
    ///     let one = LockLayer::from_fn(locker.clone(), async |Path(ids): Path<(u64, u64)>| {
    ///         let (tenant, seat) = ids;
    ///         [lock_key!("seat", tenant, seat), tenant_key(tenant)]
    ///     });
    ///     let all = LockLayer::from_fn(locker, async |Path(tenant): Path<u64>| {
    ///         tenant_key(tenant).map(|key| key.places())
    ///     });
    ///     Router::new()
    ///         .route("/{tenant}/seats/{seat}", post(book).route_layer(one))
    ///         .route("/{tenant}/import", post(import).route_layer(all.max_wait(IMPORT_WAIT)))
    /// }
    ///
    /// async fn import_as_job(locker: &Locker, tenant: u64) -> Result<(), BoxError> {
    ///     let settings = LockSettings::builder().max_wait(IMPORT_WAIT).max_hold(IMPORT_LIMIT).build()?;
    ///     let places = tenant_key(tenant)?.places();
    ///     locker.with_settings(settings).with_locks(&places, |_held| import()).await?;
    ///     Ok(())
    /// }
    ///
    /// // Your code:
    /// async fn book() {}
    /// async fn import() {}
    /// ```
    ///
    /// **A booking must lock its seat and its place in one key function or one `with_locks`.** If it then answers
    /// 504, or its client leaves its stream, both keys stay busy for a TTL, because its write may still be in
    /// flight. A place that is locked alone, or by a layer of its own, would be freed, and an import could start
    /// during that write.
    ///
    /// Each such booking therefore costs its tenant a place for a TTL, and 16 of them within that time give all
    /// of the tenant's bookings 429. Set the limit well above a tenant's peak booking concurrency, because the
    /// semaphore also limits bookings while no import is running.
    ///
    /// The import waits for earlier bookings, and for places that a timeout or a killed process has left to expire.
    /// Later bookings [normally](crate::Locker::with_lock) wait for the import, even while it is still waiting, and
    /// get 429 after their `max_wait`.
    ///
    /// Every other route or job that changes a tenant's seats must take a place in the same way. `IMPORT_LIMIT`
    /// applies only to the job: if an import by the route can take over 5 minutes, raise `max_hold`
    /// in that layer's [`settings`](crate::LockLayer::settings).
    pub fn places(&self) -> Vec<Self> {
        let Some(limit) = self.limit() else { return vec![self.clone()] };
        (1..=limit.get()).map(|number| self.place(number)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited(limit: u8) -> LockKey {
        let key = LockKey::from_parts(["exports", "acme"]).expect("valid");
        key.at_most(NonZeroU8::new(limit).expect("not 0"))
    }

    #[test]
    fn first_semaphore_place_uses_the_key_itself_and_the_others_get_numbered_keys() {
        let names = |keys: Vec<LockKey>| keys.iter().map(ToString::to_string).collect::<Vec<_>>();
        let expected =
            ["shop:exports:acme", "shop:place:2:{shop:exports:acme}", "shop:place:3:{shop:exports:acme}"];
        assert_eq!(names(limited(3).prefixed(b"shop:").places()), expected);
        let prefixed_later = limited(3).places().iter().map(|place| place.prefixed(b"shop:")).collect();
        assert_eq!(names(prefixed_later), expected);
    }

    #[test]
    fn places_of_a_key_without_a_limit_returns_only_that_key() {
        let key = LockKey::new("k").expect("valid");
        assert_eq!(key.places(), [key]);
        assert_eq!(limited(1).places(), [limited(1)]);
    }

    #[test]
    fn semaphore_place_fingerprint_is_the_key_fingerprint_plus_the_place_number() {
        let key = limited(2).prefixed(b"shop:");
        let shown: Vec<_> = key.places().iter().map(LockKey::fingerprint).collect();
        assert_eq!(shown, [format!("{}/1", key.fingerprint()), format!("{}/2", key.fingerprint())]);
    }
}
