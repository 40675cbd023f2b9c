//! Metric state that all lockers of this process share, because lockers with the same name write to
//! the same series.
//!
//! Some gauges depend on several lockers or locks. Each of them reports a value through a
//! [`Report`] or an [`Age`], and the gauge uses the lowest value. As a result, the longest-held
//! lock sets the age, and the store counts as down if one locker finds it down.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Weak;

use parking_lot::Mutex;

use super::lock::LockMetrics;
use crate::clock::Moment;
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::OLDEST_HOLD;
use crate::telemetry::recorder::series_key::gauge;
use crate::telemetry::recorder::versions::current_recorder;

static REGISTRY: Mutex<Registry> = Mutex::new(Registry { lockers: Vec::new(), reports: BTreeMap::new() });

struct Registry {
    lockers: Vec<Weak<dyn HasSeries>>,
    /// For each series, the values that are reported now, and how many reports have each value.
    reports: BTreeMap<Series, BTreeMap<u64, u32>>,
}

/// A locker, as the registry sees it. `prometheus::install` uses this to create the series of
/// lockers that were built before the recorder.
pub(crate) trait HasSeries: Send + Sync {
    #[cfg_attr(not(feature = "prometheus"), allow(dead_code))]
    fn register_series(&self);
}

pub(crate) fn add_locker(locker: Weak<dyn HasSeries>) {
    let lockers = &mut REGISTRY.lock().lockers;
    lockers.retain(|locker| locker.strong_count() > 0);
    lockers.push(locker);
}

/// Returns the lockers that still exist. The list is a copy: registering a locker's series locks
/// the registry, so the caller must not hold that mutex.
#[cfg(feature = "prometheus")]
pub(crate) fn lockers() -> Vec<std::sync::Arc<dyn HasSeries>> {
    REGISTRY.lock().lockers.iter().filter_map(Weak::upgrade).collect()
}

/// The name and the value of a label.
type Label = (&'static str, &'static str);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    recorder: usize,
    gauge: &'static str,
    label: Label,
}

impl Series {
    fn current(gauge: &'static str, label: Label) -> Self {
        Self { recorder: current_recorder(), gauge, label }
    }

    fn add(self, value: u64) {
        *REGISTRY.lock().reports.entry(self).or_default().entry(value).or_default() += 1;
    }

    fn remove(self, value: u64) {
        if let Entry::Occupied(mut count) = REGISTRY.lock().reports.entry(self).or_default().entry(value) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Sets the gauge to the result of calling `show` with the lowest reported value.
    fn publish(self, show: impl FnOnce(Option<u64>) -> f64) {
        // Hold the mutex until the gauge is set. Another thread could otherwise set a newer value
        // in between, which this one would overwrite.
        let registry = REGISTRY.lock();
        let lowest = registry.reports.get(&self).and_then(|values| values.keys().next().copied());
        gauge(self.gauge, &[self.label]).set(show(lowest));
    }
}

/// The value that one locker reports for a shared gauge. The value counts until it is replaced, or
/// until the report is dropped.
#[derive(Debug)]
pub(crate) struct Report {
    gauge: &'static str,
    label: Label,
    /// The value of the gauge while there is no report.
    unknown: f64,
    reported: Mutex<Option<(Series, u64)>>,
}

impl Report {
    pub(crate) const fn new(gauge: &'static str, label: Label, unknown: f64) -> Self {
        Self { gauge, label, unknown, reported: Mutex::new(None) }
    }

    /// Replaces the value, and sets the gauge if the value or the recorder has changed.
    pub(crate) fn set(&self, value: Option<u64>) {
        let new = value.map(|value| (Series::current(self.gauge, self.label), value));
        let mut reported = self.reported.lock();
        if *reported == new {
            return;
        }
        // Add the new value before the old one is removed. Another locker could otherwise set the
        // gauge in between, as if this one had reported nothing.
        if let Some((series, value)) = new {
            series.add(value);
        }
        if let Some((series, value)) = std::mem::replace(&mut *reported, new) {
            series.remove(value);
        }
        self.publish();
    }

    /// Sets the gauge from all reports.
    pub(crate) fn publish(&self) {
        Series::current(self.gauge, self.label)
            .publish(|lowest| lowest.map_or(self.unknown, |value| value as f64));
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        contain_panic(|| self.set(None));
    }
}

/// Includes one lock in the age gauge of the longest-held lock, from the first `publish` until this
/// is dropped.
///
/// Every held lock has an `Age`, so keep it small: a [`Report`] would add 150 bytes to each lock.
pub(crate) struct Age {
    started: Moment,
    /// Set while the lock is counted: the id of the recorder, and the metrics whose name and clock
    /// `drop` needs to update the gauge.
    counted: Option<(usize, LockMetrics)>,
}

impl Age {
    pub(crate) fn new(started: Moment) -> Self {
        Self { started, counted: None }
    }

    pub(crate) fn publish(&mut self, metrics: &LockMetrics) {
        let series = Self::series(metrics);
        if self.counted.as_ref().is_none_or(|(recorder, _)| *recorder != series.recorder) {
            self.remove();
            series.add(self.started.0);
            self.counted = Some((series.recorder, metrics.clone()));
        }
        Self::set_gauge(metrics);
    }

    fn remove(&mut self) -> Option<LockMetrics> {
        let (recorder, metrics) = self.counted.take()?;
        Series { recorder, ..Self::series(&metrics) }.remove(self.started.0);
        Some(metrics)
    }

    fn set_gauge(metrics: &LockMetrics) {
        let age = |start| metrics.clock().now().since(Moment(start)).as_secs_f64();
        Self::series(metrics).publish(|oldest| oldest.map_or(0.0, age));
    }

    fn series(metrics: &LockMetrics) -> Series {
        Series::current(OLDEST_HOLD, ("lock", metrics.name()))
    }
}

impl Drop for Age {
    fn drop(&mut self) {
        if let Some(metrics) = self.remove() {
            contain_panic(|| Self::set_gauge(&metrics));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metrics::with_local_recorder;
    use metrics_util::debugging::{DebugValue, DebuggingRecorder};

    use super::*;
    use crate::clock::Clock;
    use crate::telemetry::KeyDisplay;

    fn value(recorder: &DebuggingRecorder) -> f64 {
        match recorder.snapshotter().snapshot().into_vec().pop() {
            Some((.., DebugValue::Gauge(value))) => value.into_inner(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn store_up_is_0_while_any_locker_finds_the_store_down() {
        let recorder = DebuggingRecorder::new();
        with_local_recorder(&recorder, || {
            let [a, b] = [(); 2].map(|()| Report::new("up", ("store", "main"), f64::NAN));
            a.publish();
            assert!(value(&recorder).is_nan());
            a.set(Some(1));
            assert_eq!(value(&recorder), 1.0);
            b.set(Some(0));
            a.set(Some(1));
            assert_eq!(value(&recorder), 0.0);
            drop(b);
            assert_eq!(value(&recorder), 1.0);
            drop(a);
            assert!(value(&recorder).is_nan());
        });
    }

    #[tokio::test(start_paused = true)]
    async fn age_is_that_of_the_oldest_hold_also_if_two_began_together() {
        let (clock, recorder) = (Clock::tokio(), DebuggingRecorder::new());
        let start = clock.now();
        let metrics = LockMetrics::new("orders", KeyDisplay::Hashed, clock);
        tokio::time::advance(Duration::from_secs(10)).await;
        with_local_recorder(&recorder, || {
            let holds = [0, 0, 4].map(|later| {
                let mut hold = Age::new(start + Duration::from_secs(later));
                hold.publish(&metrics);
                hold
            });
            let ages = holds.map(|hold| {
                drop(hold);
                value(&recorder)
            });
            assert_eq!(ages, [10.0, 6.0, 0.0]);
        });
    }
}
