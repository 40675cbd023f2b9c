//! The mutex of the table, of each held lock, and of the background task's timers. Normal builds use
//! parking_lot. Concurrency tests use the shuttle crate, which explores thread interleavings.

#[cfg(not(all(test, tower_lock_shuttle)))]
pub(crate) use parking_lot::{Mutex, MutexGuard};

#[cfg(all(test, tower_lock_shuttle))]
pub(crate) use {shuttle::sync::MutexGuard, shuttled::Mutex};

#[cfg(all(test, tower_lock_shuttle))]
mod shuttled {
    use std::sync::PoisonError;

    use shuttle::sync::MutexGuard;

    /// Wraps shuttle's mutex to ignore poisoning, as parking_lot's mutex does.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(shuttle::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(shuttle::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner)
        }
    }
}
