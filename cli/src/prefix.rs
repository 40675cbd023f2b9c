//! The key prefix. With a wrong one, every lock looks free, so an empty result names the prefix.

use std::ops::Deref;

use tower_redis_lock::store::LockStore;
use tower_redis_lock::{LockKey, Locker, LockerBuilder};

use crate::options::refuse;
use crate::output::errln;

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

    pub(crate) fn print(&self) {
        errln!("The prefix is {:?}. If the service has another one, set --prefix or LOCK_PREFIX.", self.0);
    }
}

impl Deref for Prefix {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}
