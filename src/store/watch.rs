//! Watches: change notifications pushed by the store, which avoid polling a key.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use super::StoreError;
use super::owned::Owned;
use crate::key::LockKey;

/// A change notification from a watch. Treat it as a hint: notifications may be delayed, duplicated
/// or lost.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The key was set, extended, deleted, evicted, or expired.
    Key(LockKey),
    /// Any key may have changed.
    All,
    /// The watch has ended and must be opened again.
    Closed,
}

/// Where a store sends the changes that it notices. Never blocks.
#[derive(Clone)]
pub struct ChangeSink(Arc<dyn Fn(Change) + Send + Sync>);

impl ChangeSink {
    /// A sink that calls `receive`, which must not block.
    pub fn new(receive: impl Fn(Change) + Send + Sync + 'static) -> Self {
        Self(Arc::new(receive))
    }

    /// Reports a change.
    pub fn send(&self, change: Change) {
        (self.0)(change);
    }
}

impl fmt::Debug for ChangeSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChangeSink")
    }
}

/// Whether a token holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ownership {
    /// The token holds the lock.
    Ours,
    /// Another token holds the lock.
    Other,
    /// The lock is free.
    Free,
}

/// The future returned by [`KeyWatch::look`].
pub type Looking<'a> = Pin<Box<dyn Future<Output = Result<Ownership, StoreError>> + Send + 'a>>;

/// An open watch: a subscription through which the store reports key changes.
pub trait KeyWatch: fmt::Debug + Send + Sync {
    /// Returns who holds the lock, and subscribes to the key's next change. The subscription fires
    /// once, so call this again to be notified of later changes.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time. The key may or may not be watched afterwards.
    fn look<'a>(&'a self, owned: Owned<'a>) -> Looking<'a>;
}

/// The result of opening a watch: `None` if the store does not push notifications.
pub type OpenedWatch = Result<Option<Arc<dyn KeyWatch>>, StoreError>;
