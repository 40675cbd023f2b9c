//! The lock names of each locker, so that their series exist before the first request, whether
//! the recorder is installed before or after the layers are built.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::names::{JOB_MISSED_TICKS, JOB_RUNS};
use super::recorder::OncePerRecorder;
use super::registration::{register_job_counter, register_leader, register_lock};
use super::registry::{self, HasSeries};
use super::store_metrics::StoreMetrics;
use super::throttle::contain_panic;
#[cfg(feature = "prometheus")]
use super::versions::later;

/// The names of all lockers that were made from one builder.
pub(crate) struct LockNames {
    store: StoreMetrics,
    registered: OncePerRecorder,
    names: Mutex<BTreeMap<&'static str, Name>>,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Name {
    ttl: Duration,
    max_wait: Duration,
    /// A locker with these settings was used, so one that is only built does not replace them.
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
        registry::add_locker(Arc::<Self>::downgrade(&names));
        // In this order, a concurrent `install` finds this locker, or this call sees that `install`.
        #[cfg(feature = "prometheus")]
        later::collect_now();
        names
    }

    /// A locker was built. It may be only a step to one with other settings.
    pub(crate) fn built(&self, lock: &'static str, ttl: Duration, max_wait: Duration) {
        self.change(lock, |name| if name.is_used { name } else { Name { ttl, max_wait, ..name } });
    }

    /// A locker is used for the first time with the current recorder.
    pub(crate) fn used(&self, lock: &'static str, ttl: Duration, max_wait: Duration) {
        self.replace(lock, |name| Name { ttl, max_wait, is_used: true, ..name }).1.register(lock);
    }

    pub(crate) fn elects_leader(&self, lock: &'static str) {
        self.change(lock, |name| Name { elects_leader: true, ..name });
    }

    pub(crate) fn runs_jobs(&self, lock: &'static str) {
        self.change(lock, |name| Name { runs_jobs: true, ..name });
    }

    pub(super) fn has_schedule(&self, lock: &'static str) {
        self.change(lock, |name| Name { runs_jobs: true, has_schedule: true, ..name });
    }

    fn change(&self, lock: &'static str, change: impl FnOnce(Name) -> Name) {
        let (before, after) = self.replace(lock, change);
        if before != after {
            contain_panic(|| after.register(lock));
        }
    }

    /// Returns the entry before and after, so that the recorder is called without the mutex.
    fn replace(&self, lock: &'static str, change: impl FnOnce(Name) -> Name) -> (Name, Name) {
        let mut names = self.names.lock();
        let name = names.entry(lock).or_default();
        (std::mem::replace(name, change(*name)), *name)
    }

    /// Gives the current recorder the series of the store and of all names. Each request calls it.
    pub(crate) fn register(&self) {
        self.registered.run(|| {
            self.store.register();
            let names = self.names.lock().clone();
            names.into_iter().for_each(|(lock, name)| name.register(lock));
        });
    }
}

impl HasSeries for LockNames {
    fn register_series(&self) {
        self.register();
    }
}
