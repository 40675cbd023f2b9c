//! Test doubles: a scripted store, recorders of metrics, logs and traces for one thread, and a gate at which handlers
//! wait.

pub mod cancellation;
pub mod gate;
pub mod logged;
pub mod recorded;
pub mod scripted_store;
pub mod traced;

use std::sync::Once;
use std::time::Duration;

use tower_redis_lock::store::LockStore;
use tower_redis_lock::{
    Clock, KeeperMode, LockError, LockKey, LockSettings, LockSettingsBuilder, Locker, LockerBuilder,
    OwnerLabel, Tuning,
};

use tracing::Subscriber;
use tracing::subscriber::{DefaultGuard, set_default, set_global_default};

use crate::checks::eventually::secs;

/// Makes this the subscriber of this thread until the guard is dropped.
///
/// `tracing` caches for all threads whether an event is enabled. While other tests install and remove subscribers, an
/// event can be disabled for a short time. So a global subscriber that enables all events and stores none stays
/// installed.
pub fn subscribe(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    static ENABLES_ALL: Once = Once::new();
    ENABLES_ALL.call_once(|| set_global_default(tracing_subscriber::registry()).expect("the only call"));
    set_default(subscriber)
}

/// A locker without a prefix, on tokio's clock, which tests can pause.
pub fn locker_builder(store: impl LockStore, settings: LockSettingsBuilder) -> LockerBuilder {
    prefixed_locker_builder(store, "", settings)
}

pub fn prefixed_locker_builder(
    store: impl LockStore,
    prefix: &str,
    settings: LockSettingsBuilder,
) -> LockerBuilder {
    // Each runtime and each background thread has open files, even in a test without servers.
    crate::process::raise_file_limit();
    Locker::builder(store, prefix)
        .settings(settings.build().unwrap())
        .keeper(KeeperMode::Task)
        .clock(Clock::tokio())
}

/// See [`locker_builder`].
pub fn locker(store: impl LockStore, settings: LockSettingsBuilder) -> Locker {
    // Without the warning about the empty prefix.
    let _unlogged = subscribe(tracing_subscriber::registry());
    locker_builder(store, settings).build().unwrap()
}

/// A TTL of 3 s, so a renewal each second; one attempt.
pub fn quick() -> LockSettingsBuilder {
    LockSettings::builder().ttl(secs(3)).max_wait(secs(0))
}

/// Internal settings, which users cannot change.
pub trait Tune: Sized {
    fn tuned(self, change: impl FnOnce(&mut Tuning)) -> Self;

    fn retry(self, shortest: Duration, longest: Duration) -> Self {
        self.tuned(|tuning| tuning.retry = (shortest, longest))
    }

    fn max_attempts(self, attempts: u32) -> Self {
        self.tuned(|tuning| tuning.max_attempts = Some(attempts))
    }

    fn watch_after(self, age: Duration) -> Self {
        self.tuned(|tuning| tuning.watch_after = age)
    }

    fn hand_over(self, turns: u32, span: Duration) -> Self {
        self.tuned(|tuning| tuning.hand_over = (turns, span))
    }

    fn without_renewal(self) -> Self {
        self.tuned(|tuning| tuning.renew_every = Some(Duration::MAX))
    }
}

impl Tune for LockSettingsBuilder {
    fn tuned(self, change: impl FnOnce(&mut Tuning)) -> Self {
        self.tune(change)
    }
}

/// For a call that skips its work if the lock is busy.
pub trait UnlessBusy<T> {
    fn unless_busy(self) -> Result<Option<T>, LockError>;
}

impl<T> UnlessBusy<T> for Result<T, LockError> {
    fn unless_busy(self) -> Result<Option<T>, LockError> {
        match self {
            Err(error) if error.is_busy() => Ok(None),
            result => result.map(Some),
        }
    }
}

pub fn owner(text: &str) -> OwnerLabel {
    OwnerLabel::new(text).unwrap()
}

pub fn key(text: &str) -> LockKey {
    LockKey::without_escaping(text).unwrap()
}

/// Returns the output of a future that completes without waiting. Panics if it does not.
pub fn ready<F: Future>(future: F) -> F::Output {
    futures_util::FutureExt::now_or_never(future).expect("an answer without waiting")
}
