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
    ///     locker.acquire(&exports).await?,
    ///     locker.acquire(&exports).await?,
    ///     locker.acquire(&exports).await?,
    /// ];
    /// assert!(matches!(locker.try_acquire(&exports).await, Err(AcquireError::LimitReached(_))));
    /// # drop(running);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each key can have its own limit, for example based on a tenant's plan. If instances use
    /// different limits for the same key, as during a rollout, the highest one applies. Every
    /// acquire attempt checks all places, so keep limits below 64.
    ///
    /// [Fencing tokens](crate::HeldLock::fencing_token) cannot order writes across concurrent
    /// holders, because each place has its own token sequence.
    #[must_use]
    #[doc(alias = "semaphore")]
    pub fn at_most(mut self, limit: NonZeroU8) -> Self {
        Arc::make_mut(&mut self.0).limit = Some(limit);
        self
    }

    /// Returns one key for each of this semaphore's places (permits). Each can be locked like an
    /// ordinary key. The first is this key itself, without the `at_most` limit.
    ///
    /// A job can get exclusive access by passing all these keys to
    /// [`Locker::acquire_all`](crate::Locker::acquire_all). The job's `at_most` limit must be at
    /// least as high as every other caller's: a job that locks 3 places does not stop a caller
    /// from taking a 4th. Deploy a higher limit to the job first, and a lower limit to the job
    /// last.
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
    fn joined_key_inherits_the_concurrency_limit_of_its_part() {
        let tenant = LockKey::new("acme").expect("valid");
        let joined = LockKey::join(&[tenant, limited(3)]).expect("valid");
        assert_eq!(joined.places().len(), 3);
    }

    #[test]
    fn semaphore_place_fingerprint_is_the_key_fingerprint_plus_the_place_number() {
        let key = limited(2).prefixed(b"shop:");
        let shown: Vec<_> = key.places().iter().map(LockKey::fingerprint).collect();
        assert_eq!(shown, [format!("{}/1", key.fingerprint()), format!("{}/2", key.fingerprint())]);
    }
}
