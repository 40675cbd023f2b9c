//! Looks up series in the current recorder. This module avoids the `metrics` macros, because they
//! only use the 0.24 recorder and the application may have installed a 0.25 recorder instead.

use metrics::{Counter, Gauge, Histogram, Key, Level, Metadata};

use super::versions::with_recorder;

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
    Key::from_parts(name, labels.iter().map(Into::into).collect::<Vec<_>>())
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
