//! The metrics of a store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::Histogram;

use super::process_wide::Report;
use super::zero_series::register_store;
use crate::clock::{Clock, Moment};
use crate::log;
use crate::store::{Evidence, Operation, StoreError, StoreErrorKind};
use crate::telemetry::log::throttle::{Throttle, contain_panic};
use crate::telemetry::names::*;
use crate::telemetry::recorder::cached_handle::CachedHandle;
use crate::telemetry::recorder::once::OncePerRecorder;
use crate::telemetry::recorder::series_key::{SeriesKey, counter};

/// Counts and logs the events of one store. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StoreMetrics(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: &'static str,
    registered: OncePerRecorder,
    store_up: Report,
    watch_up: Report,
    /// Limits the log lines about failures, with one throttle for each kind of error.
    failures: [Throttle; StoreErrorKind::ALL.len()],
    is_down: AtomicBool,
    restored: Throttle,
    /// How long successful operations took, by operation.
    durations: [(SeriesKey, CachedHandle<Histogram>); Operation::ALL.len()],
}

/// Each kind of error is logged at most once in this period, because an outage can last for hours.
const ERROR_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The maximum number of "lock store restored" lines in one [`BURST_PERIOD`]. A store can fail and
/// recover again and again, and five lines are enough to show that.
const BURST: u32 = 5;
/// The period over which the [`BURST`] limit applies. Kept short, so that one burst does not
/// suppress the recovery message for a later outage.
const BURST_PERIOD: Duration = Duration::from_secs(10);

impl StoreMetrics {
    pub(crate) fn new(store: &'static str, clock: &Clock) -> Self {
        Self(Arc::new(Shared {
            store,
            registered: OncePerRecorder::default(),
            store_up: Report::new(STORE_UP, ("store", store), 1.0),
            watch_up: Report::new(WATCH_UP, ("store", store), f64::NAN),
            failures: std::array::from_fn(|_| Throttle::new(1, ERROR_LOG_INTERVAL, clock)),
            is_down: AtomicBool::new(false),
            restored: Throttle::new(BURST, BURST_PERIOD, clock),
            durations: std::array::from_fn(|index| {
                (duration(store, Operation::ALL[index], "ok"), CachedHandle::default())
            }),
        }))
    }

    pub(crate) fn register(&self) {
        let Shared { store, registered, store_up, watch_up, .. } = &*self.0;
        registered.run(|| {
            register_store(store);
            store_up.publish();
            watch_up.publish();
        });
    }

    /// Reports that the store cannot be used, in an outage that `began` then.
    pub(crate) fn store_is_down(&self, began: Moment) {
        if self.set_store_up(false) {
            // The line of one earlier failure must not silence the outage.
            self.0.failures.iter().for_each(|throttle| throttle.restart_if_before(began));
        }
    }

    /// Reports that the store can be used, and logs if it has recovered.
    pub(crate) fn store_is_up(&self) {
        let Shared { store, restored, failures, .. } = &*self.0;
        if self.set_store_up(true) {
            restored.log(|suppressed| {
                // Reset the throttles, so that the next failure is logged even within
                // `ERROR_LOG_INTERVAL`.
                failures.iter().for_each(Throttle::restart);
                let store = *store;
                log::write(move || tracing::info!(store, suppressed, "lock store restored"));
            });
        }
    }

    /// Returns whether this is a change.
    fn set_store_up(&self, up: bool) -> bool {
        self.register();
        self.0.store_up.set(Some(up.into()));
        self.0.is_down.swap(!up, Ordering::Relaxed) == up
    }

    /// Reports whether the store is delivering key change notifications. `None` means that no key
    /// is being watched any more.
    pub(crate) fn set_watch_up(&self, up: Option<bool>) {
        self.register();
        self.0.watch_up.set(up.map(u64::from));
    }

    pub(crate) fn reconnected(&self, times: u64) {
        counter(STORE_RECONNECTS, &[("store", self.0.store)]).increment(times);
    }

    /// Counts an acquisition whose work is delayed because Redis may have restarted or failed over,
    /// in which case a previous holder could still be running.
    pub(crate) fn delayed(&self) {
        contain_panic(|| counter(STORE_DELAYED, &[("store", self.0.store)]).increment(1));
    }

    pub(crate) fn operation_finished(
        &self,
        operation: Operation,
        now: Moment,
        took: Duration,
        error: Option<&StoreError>,
    ) {
        self.register();
        match error {
            None => {
                let (key, cached) = &self.0.durations[operation as usize];
                cached.with(now, || key.histogram(), |duration| duration.record(took));
            }
            Some(error) => {
                duration(self.0.store, operation, "error").histogram().record(took);
                self.failed(operation, error);
            }
        }
    }

    #[cold]
    fn failed(&self, operation: Operation, error: &StoreError) {
        let (store, kind, label) = (self.0.store, error.kind(), operation.as_str());
        counter(STORE_ERRORS, &[("store", store), ("operation", label), ("kind", kind.as_str())])
            .increment(1);
        // Do not log a failure to subscribe to key change notifications. Locks still work without
        // them, and the watch logs its own failures, except for those of a single cluster node. A
        // refused login there must not go unnoticed, because the next reconnect will stop all locks.
        let is_login_to_one_node = kind == StoreErrorKind::Auth && error.evidence() == Evidence::KeyOnly;
        if operation == Operation::Watch && !is_login_to_one_node {
            return;
        }
        self.0.failures[kind as usize].log(|suppressed| {
            let error = error.to_string();
            let kind = kind.as_str();
            log::write(move || {
                tracing::error!(store, operation = label, kind, error, suppressed, "lock store failed")
            });
        });
    }
}

fn duration(store: &'static str, operation: Operation, outcome: &'static str) -> SeriesKey {
    let labels = [("store", store), ("operation", operation.as_str()), ("outcome", outcome)];
    SeriesKey::new(STORE_OPERATION_DURATION, &labels)
}
