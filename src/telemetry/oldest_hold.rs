//! The age of the oldest held lock of each name.
//!
//! Only locks that are held long enough to be renewed are registered here, and the gauge is set at each renewal. So a
//! short hold costs nothing.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use parking_lot::Mutex;

use super::lock_metrics::LockMetrics;
use super::names::OLDEST_HOLD;
use super::series_key::gauge;
use super::throttle::contain_panic;
use super::versions::current_recorder;
use crate::clock::Moment;

/// Shared by the whole process: lockers with the same lock name also share the gauge. The key is the recorder and the name.
static LONG_HOLDS: Mutex<BTreeMap<(usize, &str), Starts>> = Mutex::new(BTreeMap::new());

/// How many holds started at each time.
type Starts = BTreeMap<Moment, u32>;

/// A hold that counts from the first time it is published until this is dropped.
pub(super) struct LongHold {
    started: Moment,
    /// The recorder and the lock that it was registered for.
    registered: Option<(usize, LockMetrics)>,
}

impl LongHold {
    pub(super) fn new(started: Moment) -> Self {
        Self { started, registered: None }
    }

    pub(super) fn publish(&mut self, metrics: &LockMetrics) {
        let mut all = LONG_HOLDS.lock();
        let (recorder, _) = self.registered.get_or_insert_with(|| {
            let recorder = current_recorder();
            *all.entry((recorder, metrics.name())).or_default().entry(self.started).or_default() += 1;
            (recorder, metrics.clone())
        });
        set_gauge(metrics, all.entry((*recorder, metrics.name())).or_default());
    }
}

fn set_gauge(metrics: &LockMetrics, starts: &Starts) {
    let age = starts.keys().next().map_or(Duration::ZERO, |&oldest| metrics.clock().now().since(oldest));
    gauge(OLDEST_HOLD, &[("lock", metrics.name())]).set(age.as_secs_f64());
}

impl Drop for LongHold {
    fn drop(&mut self) {
        let Some((recorder, metrics)) = &self.registered else { return };
        contain_panic(|| {
            let mut all = LONG_HOLDS.lock();
            let starts = all.entry((*recorder, metrics.name())).or_default();
            if let Entry::Occupied(mut holds) = starts.entry(self.started) {
                *holds.get_mut() -= 1;
                if *holds.get() == 0 {
                    holds.remove();
                }
            }
            set_gauge(metrics, starts);
        });
    }
}
