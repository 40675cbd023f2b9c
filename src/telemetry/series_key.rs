//! The name and labels of a series that is looked up often.
//!
//! The macros of `metrics` build and hash them for each look-up, which is half of its cost.

use metrics::{Counter, Gauge, Histogram, Key, Level, Metadata, with_recorder};

static METADATA: Metadata<'_> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

#[derive(Debug)]
pub(super) struct SeriesKey(Key);

impl SeriesKey {
    pub(super) fn new(name: &'static str, labels: &[(&'static str, &'static str)]) -> Self {
        Self(Key::from_parts(name, labels.iter().map(Into::into).collect::<Vec<_>>()).to_retained())
    }

    pub(super) fn counter(&self) -> Counter {
        with_recorder(|recorder| recorder.register_counter(&self.0, &METADATA))
    }

    pub(super) fn gauge(&self) -> Gauge {
        with_recorder(|recorder| recorder.register_gauge(&self.0, &METADATA))
    }

    pub(super) fn histogram(&self) -> Histogram {
        with_recorder(|recorder| recorder.register_histogram(&self.0, &METADATA))
    }
}
