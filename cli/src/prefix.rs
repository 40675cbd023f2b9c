//! The key prefix of the service.

use std::ops::Deref;

use tower_redis_lock::store::LockStore;
use tower_redis_lock::{LockKey, Locker, LockerBuilder};

use crate::options::refuse;

pub(crate) struct Prefix(String);

impl Prefix {
    /// Ends the process if no prefix is given. An empty one is valid, because a service may have none.
    pub(crate) fn required(given: Option<&str>) -> Self {
        let Some(text) = given else {
            refuse(
                "the key prefix is missing: set --prefix or LOCK_PREFIX to the second argument of \
                 Locker::new in the service, such as shop:prod:",
            )
        };
        // As `Locker` does.
        let separator = if text.ends_with(|last: char| last.is_ascii_alphanumeric()) { ":" } else { "" };
        Self(format!("{text}{separator}"))
    }

    /// The service decides the prefix, so any is allowed. `doctor` reports a stray character in it.
    pub(crate) fn locker(&self, store: impl LockStore) -> LockerBuilder {
        Locker::builder(store, &self.0).allow_any_prefix()
    }

    /// The key without the prefix, if `stored` has it.
    pub(crate) fn strip(&self, stored: &[u8]) -> Option<LockKey> {
        LockKey::exact(stored.strip_prefix(self.as_bytes())?).ok()
    }

    /// `text` without the prefix, or unchanged if it has none.
    pub(crate) fn removed_from(&self, text: &LockKey) -> LockKey {
        self.strip(text.as_bytes()).unwrap_or_else(|| text.clone())
    }

    /// The name under which Redis stores `key`.
    pub(crate) fn stored(&self, key: &LockKey) -> Vec<u8> {
        [self.as_bytes(), key.as_bytes()].concat()
    }
}

impl Deref for Prefix {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}
