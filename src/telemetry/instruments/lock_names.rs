//! Remembers the lock names of each locker, so that their series can be created before the first
//! request, whether the recorder is installed before or after the layers are built.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::store::StoreMetrics;
use super::zero_series::{register_job_counter, register_leader, register_lock};
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::{JOB_MISSED_TICKS, JOB_RUNS};
use crate::telemetry::recorder::once::OncePerRecorder;

/// The lockers of this process, for a recorder that is installed after they were built.
static LOCKERS: Mutex<Vec<Weak<LockNames>>> = Mutex::new(Vec::new());

/// The lock names of one locker and of all lockers that are derived from it.
pub(crate) struct LockNames {
    store: StoreMetrics,
    registered: OncePerRecorder,
    names: Mutex<BTreeMap<&'static str, Name>>,
}

/// What is known about one lock name: its settings, and whether it is used for leader election or
/// jobs. Each of these uses needs additional metric series.
#[derive(Clone, Copy, Default, PartialEq)]
struct Name {
    ttl: Duration,
    max_wait: Duration,
    /// Whether `ttl` and `max_wait` come from a locker that has actually been used. If so, building
    /// another locker with the same name does not overwrite them.
    is_used: bool,
    elects_leader: bool,
    runs_jobs: bool,
    has_schedule: bool,
}

impl Name {
    fn register(self, lock: &'static str) {
        register_lock(lock, self.ttl, self.max_wait);
        if self.elects_leader {
            register_leader(lock);
        }
        if self.runs_jobs {
            register_job_counter(lock, JOB_RUNS);
        }
        if self.has_schedule {
            register_job_counter(lock, JOB_MISSED_TICKS);
        }
    }
}

impl LockNames {
    pub(crate) fn new(store: StoreMetrics) -> Arc<Self> {
        contain_panic(|| store.register());
        let names = Arc::new(Self { store, registered: OncePerRecorder::default(), names: Mutex::default() });
        let mut lockers = LOCKERS.lock();
        lockers.retain(|locker| locker.strong_count() > 0);
        lockers.push(Arc::downgrade(&names));
        names
    }

    /// Stores a new locker's `ttl` and `max_wait`, which are exported as gauges. Does nothing if a
    /// locker with the same name is already in use, because the new locker may be only a temporary
    /// in a chain of `with_*` calls.
    pub(crate) fn built(&self, lock: &'static str, ttl: Duration, max_wait: Duration) {
        self.change(lock, |name| if name.is_used { name } else { Name { ttl, max_wait, ..name } });
    }

    /// Records a locker's settings and registers its series. Called the first time that the locker
    /// is used with each recorder.
    pub(crate) fn used(&self, lock: &'static str, ttl: Duration, max_wait: Duration) {
        let (_, after) = self.replace(lock, |name| Name { ttl, max_wait, is_used: true, ..name });
        after.register(lock);
    }

    pub(crate) fn elects_leader(&self, lock: &'static str) {
        self.change(lock, |name| Name { elects_leader: true, runs_jobs: true, ..name });
    }

    pub(crate) fn runs_jobs(&self, lock: &'static str) {
        self.change(lock, |name| Name { runs_jobs: true, ..name });
    }

    pub(crate) fn has_schedule(&self, lock: &'static str) {
        self.change(lock, |name| Name { runs_jobs: true, has_schedule: true, ..name });
    }

    fn change(&self, lock: &'static str, change: impl FnOnce(Name) -> Name) {
        let (before, after) = self.replace(lock, change);
        if before != after {
            contain_panic(|| after.register(lock));
        }
    }

    /// Applies `change` to the entry for `lock`, and returns the old and new values. Returning
    /// copies lets the caller invoke the application's recorder without holding the mutex.
    fn replace(&self, lock: &'static str, change: impl FnOnce(Name) -> Name) -> (Name, Name) {
        let mut names = self.names.lock();
        let name = names.entry(lock).or_default();
        (std::mem::replace(name, change(*name)), *name)
    }

    /// Registers the series for the store and for every lock name, once per recorder. Called on
    /// every request, in case a recorder has been installed since the last one.
    pub(crate) fn register(&self) {
        self.registered.run(|| {
            self.store.register();
            let names = self.names.lock().clone();
            names.into_iter().for_each(|(lock, name)| name.register(lock));
        });
    }
}

/// Registers the series of all lockers. The recorder is application code, so it is called without the mutex.
#[cfg(feature = "prometheus")]
pub(crate) fn register_all() {
    let lockers: Vec<_> = LOCKERS.lock().iter().filter_map(Weak::upgrade).collect();
    lockers.iter().for_each(|locker| locker.register());
}
