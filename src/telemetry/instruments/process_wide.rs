//! Metric state that all lockers of this process share, because lockers with the same name write to
//! the same series.
//!
//! Some gauges combine values from several lockers or locks. Each submits its value through a
//! [`Report`] or an [`Age`], and the lowest value is used. For example, the store shows as down (0)
//! if any locker reports it down, and the lock age is computed from the earliest acquisition time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use parking_lot::Mutex;

use super::lock::LockMetrics;
use crate::clock::Moment;
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::OLDEST_HOLD;
use crate::telemetry::recorder::series_key::gauge;
use crate::telemetry::recorder::versions::current_recorder;

/// For each series, maps each currently reported value to the number of sources reporting it.
static REPORTS: Mutex<BTreeMap<Series, BTreeMap<u64, u32>>> = Mutex::new(BTreeMap::new());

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
        *REPORTS.lock().entry(self).or_default().entry(value).or_default() += 1;
    }

    fn remove(self, value: u64) {
        if let Entry::Occupied(mut count) = REPORTS.lock().entry(self).or_default().entry(value) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Sets the gauge from the lowest value that any locker or lock has reported. `show` converts
    /// that value, for example from an acquisition time to an age.
    fn publish(self, show: impl FnOnce(Option<u64>) -> f64) {
        // Hold the mutex until the gauge is set, so that this call cannot overwrite another
        // thread's newer value with a stale one.
        let reports = REPORTS.lock();
        let lowest = reports.get(&self).and_then(|values| values.keys().next().copied());
        gauge(self.gauge, &[self.label]).set(show(lowest));
    }
}

/// One locker's contribution to a shared gauge. Dropping the `Report` withdraws the contribution.
#[derive(Debug)]
pub(crate) struct Report {
    gauge: &'static str,
    label: Label,
    /// The gauge's value when no locker is reporting one.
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
        // Add the new value before removing the old one. Otherwise another locker could recompute
        // the gauge between the two steps, and miss this locker's contribution.
        if let Some((series, value)) = new {
            series.add(value);
        }
        if let Some((series, value)) = std::mem::replace(&mut *reported, new) {
            series.remove(value);
        }
        self.publish();
    }

    /// Sets the gauge to the lowest value that any locker is reporting.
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

/// One lock's contribution to the gauge that shows the age of the oldest held lock. The lock is
/// included from the first `publish` call until this value is dropped.
///
/// Every held lock has an `Age`, so keep it small: a [`Report`] would add 150 bytes to each lock.
pub(crate) struct Age {
    started: Moment,
    /// `Some` while the lock is included in the gauge. Holds the recorder id and the lock's
    /// metrics, which `drop` needs in order to update the gauge.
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
    async fn age_gauge_shows_the_oldest_held_lock_even_if_two_were_acquired_simultaneously() {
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
