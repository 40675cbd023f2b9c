//! Lockers on the real clock. Those for paused time are in `doubles`.

use std::time::Duration;

use tower_redis_lock::store::LockStore;
use tower_redis_lock::{LockSettings, LockSettingsBuilder, Locker, LockerBuilder, RedisStore};

use crate::checks::eventually::secs;

/// A `command_timeout` that a stall of Redis on a shared host does not reach, if `ttl` allows one.
pub fn tolerant_timeout(ttl: Duration) -> Duration {
    secs(5).min(ttl / 3)
}

/// The default settings with a [`tolerant_timeout`].
pub fn tolerant() -> LockSettingsBuilder {
    let defaults = LockSettings::default();
    ttl_and_wait(defaults.ttl(), defaults.max_wait())
}

/// Has a [`tolerant_timeout`].
pub fn ttl_and_wait(ttl: Duration, max_wait: Duration) -> LockSettingsBuilder {
    LockSettings::builder().ttl(ttl).max_wait(max_wait).command_timeout(tolerant_timeout(ttl))
}

pub fn builder_on(store: impl LockStore, prefix: &str, settings: LockSettingsBuilder) -> LockerBuilder {
    Locker::builder(store, prefix).allow_any_prefix().settings(settings.build().unwrap())
}

/// Has connections of its own, like another process.
pub fn redis_locker(url: &str, prefix: &str, settings: LockSettingsBuilder) -> Locker {
    builder_on(RedisStore::new(url).unwrap(), prefix, settings).build().unwrap()
}

/// For a test that is not about timeouts.
pub fn tolerant_locker(url: &str, prefix: &str) -> Locker {
    redis_locker(url, prefix, tolerant())
}

/// Has the default `command_timeout`, which a stall of Redis can exceed.
pub fn default_locker(url: &str, prefix: &str) -> Locker {
    redis_locker(url, prefix, LockSettings::builder())
}

/// Has the prefix `p:`. No lock expires during a test, and commands have time for a busy machine.
pub fn waiting_locker(url: &str, max_wait: Duration) -> Locker {
    redis_locker(url, "p:", ttl_and_wait(secs(300), max_wait))
}

/// A [`waiting_locker`] that waits for longer than a test takes.
pub fn patient_locker(url: &str) -> Locker {
    waiting_locker(url, secs(60))
}
