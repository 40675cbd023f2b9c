//! Looks up series in the current recorder. This module avoids the `metrics` macros, because they
//! only use the 0.25 recorder and the application may have installed a 0.24 recorder instead.

use metrics::{Counter, Gauge, Histogram, Key, Level, Metadata};

use super::versions::with_recorder;
use crate::telemetry::names::CATALOGUE;

static METADATA: Metadata<'_> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

type Labels = [(&'static str, &'static str)];

pub(crate) fn counter(name: &'static str, labels: &Labels) -> Counter {
    SeriesKey(key(name, labels)).counter()
}

pub(crate) fn gauge(name: &'static str, labels: &Labels) -> Gauge {
    SeriesKey(key(name, labels)).gauge()
}

pub(crate) fn histogram(name: &'static str, labels: &Labels) -> Histogram {
    SeriesKey(key(name, labels)).histogram()
}

fn key(name: &'static str, labels: &Labels) -> Key {
    debug_assert!(
        has_labels_of_catalogue(name, labels),
        "{name}: the catalogue has other labels: {labels:?}"
    );
    Key::from_parts(name, labels.iter().map(Into::into).collect::<Vec<_>>())
}

/// Whether `labels` has the names that the catalogue declares for the metric, in the same order.
/// Callers write these names as strings, so the compiler cannot check them. A metric that is not
/// in the catalogue may have any labels.
fn has_labels_of_catalogue(name: &str, labels: &Labels) -> bool {
    let Some(metric) = CATALOGUE.iter().find(|metric| metric.name == name) else { return true };
    metric.label_names().eq(labels.iter().map(|&(label, _)| label))
}

/// The prebuilt key of a series that is looked up often. Building and hashing the key is half of
/// the cost of a lookup.
#[derive(Debug)]
pub(crate) struct SeriesKey(Key);

impl SeriesKey {
    pub(crate) fn new(name: &'static str, labels: &Labels) -> Self {
        Self(key(name, labels).to_retained())
    }

    pub(crate) fn counter(&self) -> Counter {
        with_recorder(|recorder, _| recorder.register_counter(&self.0, &METADATA))
    }

    pub(crate) fn gauge(&self) -> Gauge {
        with_recorder(|recorder, _| recorder.register_gauge(&self.0, &METADATA))
    }

    pub(crate) fn histogram(&self) -> Histogram {
        with_recorder(|recorder, _| recorder.register_histogram(&self.0, &METADATA))
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use std::panic::catch_unwind;

    use super::*;
    use crate::telemetry::names::LOST;

    #[test]
    fn series_with_a_missing_extra_misspelled_or_misplaced_label_panics_in_a_debug_build() {
        let (lock, reason) = (("lock", "orders"), ("reason", "expired"));
        let panics = |labels: &Labels| catch_unwind(|| drop(SeriesKey::new(LOST, labels))).is_err();
        assert!(!panics(&[lock, reason]));
        assert!(panics(&[lock]));
        assert!(panics(&[lock, reason, ("store", "default")]));
        assert!(panics(&[lock, ("cause", "expired")]));
        assert!(panics(&[reason, lock]));
    }
}
