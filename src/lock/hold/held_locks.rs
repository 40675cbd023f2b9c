//! [`HeldLocks`]: the handles of work that has several keys.

use std::ops::Deref;
use std::slice;
use std::sync::Arc;

use super::HeldLock;

/// The locks of work with several keys: a slice with one [`HeldLock`] per key, in the order in which
/// the keys were listed. Duplicate keys refer to the same lock.
///
/// [`Locker::with_locks`](crate::Locker::with_locks) passes this to its work. In axum, it is an
/// extractor. In hyper and tonic, it is in the extensions of the request. Like a `HeldLock`, it keeps
/// its locks until it and its clones are dropped.
///
/// ```
/// use tower_redis_lock::{HeldLocks, Rejection};
///
/// async fn transfer(locks: HeldLocks) -> Result<String, Rejection> {
///     let (from, to) = (locks[0].fencing_token().await?, locks[1].fencing_token().await?);
///     Ok(format!("transferred with the fencing tokens {from} and {to}"))
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HeldLocks(pub(crate) Arc<[HeldLock]>);

impl Deref for HeldLocks {
    type Target = [HeldLock];

    fn deref(&self) -> &[HeldLock] {
        &self.0
    }
}

impl<'a> IntoIterator for &'a HeldLocks {
    type Item = &'a HeldLock;
    type IntoIter = slice::Iter<'a, HeldLock>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Builds `HeldLocks` for tests that call a handler directly:
///
/// ```
/// # use tower_redis_lock::{HeldLocks, LockGuard};
/// # async fn transfer(_: HeldLocks) {}
/// # async fn test(from: LockGuard, to: LockGuard) {
/// let locks: HeldLocks = [&from, &to].iter().map(|guard| guard.held().clone()).collect();
/// transfer(locks).await;
/// # }
/// ```
impl FromIterator<HeldLock> for HeldLocks {
    fn from_iter<I: IntoIterator<Item = HeldLock>>(locks: I) -> Self {
        Self(locks.into_iter().collect())
    }
}
