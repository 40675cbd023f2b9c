//! [`JoinedKey`].

use std::fmt;
use std::sync::Arc;

use http::request::Parts;

use super::KeyExtractor;
use crate::http::key_fn::keys::Keys;
use crate::key::{KeyError, LockKey, keeping_texts};
use crate::store::ConfigError;

/// Joins the keys of several extractors into one, which makes **one lock**. For several locks, use
/// [`LockLayer::from_fn`](crate::LockLayer::from_fn).
///
/// The result equals calling [`LockKey::from_parts`] on the parts of all the keys. If any extractor
/// returns [`Keys::unlocked`], the request runs without a lock. If any key is a semaphore (`at_most`), the
/// joined key is too, with the lowest of their limits.
///
/// Joining can fail with HTTP status 500 if a key is longer than 1 KiB and was built outside its
/// extractor, for example in middleware. Build long keys inside the extractor closure, or shorten
/// them with [`LockKey::hashed`].
///
/// ```
/// use tower_redis_lock::{HeaderKey, JoinedKey, LockLayer, RouteKey};
///
/// // Order 42 of the tenant acme is `acme:order:42`, as from LockKey::from_parts(["acme", "order", "42"]).
/// let tenant = HeaderKey::new("x-tenant")?.typed::<String>(); // set by the gateway, not by the client
/// let key = JoinedKey::new(tenant).and(RouteKey::new("order:{id}")?.typed::<u64>("id")?);
/// # let locker = tower_redis_lock::Locker::new(tower_redis_lock::MemoryStore::new(), "shop:prod:")?;
/// let layer = LockLayer::new(locker, key);
/// # drop(layer);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
///
/// # Constant parts
///
/// **Build a constant with [`lock_key!`](crate::lock_key).** A key from [`LockKey::new`],
/// [`LockKey::without_escaping`] or [`LockKey::exact`] is one part. Its colons are escaped, so the
/// route would run alongside a job that lists the parts separately:
///
/// ```
/// use tower_redis_lock::{HeaderKey, JoinedKey, KeyExtractor, LockKey, lock_key};
///
/// let customer = HeaderKey::new("x-customer")?.typed::<u64>();
/// let right = JoinedKey::new(lock_key!("billing", "customer")?).and(customer.clone());
/// let wrong = JoinedKey::new(LockKey::new("billing:customer")?).and(customer);
///
/// let (mut head, ()) = http::Request::post("/").header("x-customer", 7).body(())?.into_parts();
/// assert_eq!(right.extract(&mut head)?.into_key()?, Some(lock_key!("billing", "customer", 7)?));
/// assert_eq!(wrong.extract(&mut head)?.into_key()?, Some(LockKey::new("billing%3Acustomer:7")?));
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct JoinedKey(Vec<Arc<dyn KeyExtractor>>);

impl JoinedKey {
    /// Starts with one extractor.
    pub fn new(first: impl KeyExtractor) -> Self {
        Self(vec![Arc::new(first)])
    }

    /// Adds another extractor.
    #[must_use]
    pub fn and(mut self, next: impl KeyExtractor) -> Self {
        self.0.push(Arc::new(next));
        self
    }
}

impl KeyExtractor for JoinedKey {
    fn extract(&self, head: &mut Parts) -> Result<Keys, KeyError> {
        let keys: Result<Vec<_>, _> =
            keeping_texts(|| self.0.iter().map(|extractor| extractor.extract(head)?.into_key()).collect());
        match keys?.into_iter().collect::<Option<Vec<_>>>() {
            Some(keys) => LockKey::join(&keys).map(Keys::new),
            None => Ok(Keys::unlocked()),
        }
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.0.iter().try_for_each(|extractor| extractor.check())
    }
}

impl fmt::Debug for JoinedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinedKey({} parts)", self.0.len())
    }
}
