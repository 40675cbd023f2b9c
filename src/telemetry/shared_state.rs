//! Gauges that are 1 while something works for every locker with the same store name, and 0 otherwise.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::series_key::gauge;
use super::throttle::contain_panic;
use super::versions::current_recorder;

/// For each series, the number of lockers that report "does not work" and "works".
static REPORTS: Mutex<BTreeMap<Series, [usize; 2]>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    recorder: usize,
    gauge: &'static str,
    store: &'static str,
}

/// What one locker reports. It counts until the next report, or until this is dropped.
#[derive(Debug)]
pub(super) struct SharedState {
    gauge: &'static str,
    store: &'static str,
    /// The gauge's value while no locker reports anything.
    unknown: f64,
    reported: Mutex<Option<(Series, bool)>>,
}

impl SharedState {
    pub(super) const fn new(gauge: &'static str, store: &'static str, unknown: f64) -> Self {
        Self { gauge, store, unknown, reported: Mutex::new(None) }
    }

    /// Sets the gauge without a new report.
    pub(super) fn publish(&self) {
        self.set_gauge(&REPORTS.lock(), self.series());
    }

    pub(super) fn report(&self, works: Option<bool>) {
        let series = self.series();
        let mut reported = self.reported.lock();
        if *reported == works.map(|works| (series, works)) {
            return;
        }
        let mut reports = REPORTS.lock();
        if let Some((series, worked)) = reported.take()
            && let Some(counts) = reports.get_mut(&series)
        {
            counts[usize::from(worked)] -= 1;
        }
        if let Some(works) = works {
            reports.entry(series).or_default()[usize::from(works)] += 1;
            *reported = Some((series, works));
        }
        self.set_gauge(&reports, series);
    }

    fn series(&self) -> Series {
        Series { recorder: current_recorder(), gauge: self.gauge, store: self.store }
    }

    fn set_gauge(&self, reports: &BTreeMap<Series, [usize; 2]>, series: Series) {
        let value = match reports.get(&series) {
            None | Some([0, 0]) => self.unknown,
            Some([0, _]) => 1.0,
            Some(_) => 0.0,
        };
        gauge(self.gauge, &[("store", self.store)]).set(value);
    }
}

impl Drop for SharedState {
    fn drop(&mut self) {
        if self.reported.lock().is_some() {
            contain_panic(|| self.report(None));
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics::with_local_recorder;
    use metrics_util::debugging::{DebugValue, DebuggingRecorder};

    use super::*;

    #[test]
    fn store_up_is_0_while_any_locker_finds_the_store_down() {
        let recorder = DebuggingRecorder::new();
        let value = || match recorder.snapshotter().snapshot().into_vec().pop() {
            Some((.., DebugValue::Gauge(value))) => value.into_inner(),
            other => panic!("{other:?}"),
        };
        with_local_recorder(&recorder, || {
            let [a, b] = [(); 2].map(|()| SharedState::new("up", "main", f64::NAN));
            a.publish();
            assert!(value().is_nan());
            a.report(Some(true));
            assert_eq!(value(), 1.0);
            b.report(Some(false));
            a.report(Some(true));
            assert_eq!(value(), 0.0);
            drop(b);
            assert_eq!(value(), 1.0);
            drop(a);
            assert!(value().is_nan());
        });
    }
}
