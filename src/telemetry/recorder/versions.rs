//! Supports both `metrics` 0.24 and 0.25. Each version has a global recorder of its own.
//!
//! Internally, this crate uses the 0.24 API. Each event goes to exactly one recorder: the 0.24
//! recorder if one is installed, and otherwise the 0.25 recorder.
//!
//! `prometheus::install` also exports the application's 0.25 metrics, by installing a 0.25 recorder
//! that forwards to 0.24.

use std::sync::Arc;

use metrics::Recorder;

/// Returns the address of `recorder`, or `None` if it is the no-op recorder that `metrics` uses
/// until one is installed.
///
/// `metrics` has no API for this check, so we rely on memory layout. The no-op recorder is a
/// zero-sized static, so any recorder with a nonzero size is a real one. A real global recorder can
/// be zero-sized too, but it is boxed. The address of a zero-sized `Box` equals its alignment,
/// whereas a static has an ordinary address.
fn address_if_installed<R: ?Sized>(recorder: &R) -> Option<usize> {
    let address = std::ptr::from_ref(recorder).cast::<()>().addr();
    (size_of_val(recorder) > 0 || address == align_of_val(recorder)).then_some(address)
}

/// Implements the `describe_*` and `register_*` methods for one metric kind, forwarding each call
/// from the `$from` version of `metrics` to the `$to` version's recorder.
macro_rules! forward_metric {
    ($from:ident => $to:ident, $describe:ident, $register:ident, $handle:ident) => {
        fn $describe(&self, name: $from::KeyName, unit: Option<$from::Unit>, help: $from::SharedString) {
            let unit = unit.and_then(|unit| $to::Unit::from_string(unit.as_str()));
            $to::with_recorder(|to| {
                to.$describe(name.as_str().to_owned().into(), unit, help.into_owned().into())
            });
        }

        fn $register(&self, key: &$from::Key, origin: &$from::Metadata<'_>) -> $from::$handle {
            let labels =
                key.labels().map(|label| $to::Label::new(label.key().to_owned(), label.value().to_owned()));
            let key = $to::Key::from_parts(key.name().to_owned(), labels.collect::<Vec<_>>());
            // The metric's original level is replaced with `INFO`, which loses nothing. This
            // crate's metrics all use `INFO` anyway. The application's metrics are forwarded only
            // to the Prometheus recorder, which ignores levels.
            let origin = $to::Metadata::new(origin.target(), $to::Level::INFO, origin.module_path());
            Arc::new(Handle($to::with_recorder(|to| to.$register(&key, &origin)))).into()
        }
    };
}

/// Wraps a counter, gauge or histogram from one `metrics` version for use with the other version.
struct Handle<H>(H);

/// Implements a trait such as `CounterFn` from one `metrics` version by delegating to a [`Handle`]
/// from the other version.
macro_rules! forward_updates {
    ($updates:path => $handle:ty, $value:ty, $($update:ident)+) => {
        impl $updates for Handle<$handle> {
            $(fn $update(&self, value: $value) {
                self.0.$update(value);
            })+
        }
    };
}

/// Passes this crate's metrics to the `metrics` 0.25 recorder.
struct To0_25;

impl Recorder for To0_25 {
    forward_metric!(metrics => metrics_0_25, describe_counter, register_counter, Counter);
    forward_metric!(metrics => metrics_0_25, describe_gauge, register_gauge, Gauge);
    forward_metric!(metrics => metrics_0_25, describe_histogram, register_histogram, Histogram);
}

forward_updates!(metrics::CounterFn => metrics_0_25::Counter, u64, increment absolute);
forward_updates!(metrics::GaugeFn => metrics_0_25::Gauge, f64, increment decrement set);
forward_updates!(metrics::HistogramFn => metrics_0_25::Histogram, f64, record);

fn address_of_0_25() -> Option<usize> {
    metrics_0_25::with_recorder(|recorder| address_if_installed(recorder))
}

/// Calls `f` with the active recorder and its id. The id is the recorder's address, so it may be
/// reused after that recorder is dropped.
pub(crate) fn with_recorder<T>(f: impl FnOnce(&dyn Recorder, usize) -> T) -> T {
    metrics::with_recorder(|of_0_24| {
        if let Some(address) = address_if_installed(of_0_24) {
            f(of_0_24, address)
        } else if let Some(address) = address_of_0_25() {
            f(&To0_25, address)
        } else {
            // No recorder seems to be installed. Call the 0.24 recorder anyway: it may be a
            // zero-sized local recorder, which looks like the no-op one.
            f(of_0_24, std::ptr::from_ref(of_0_24).addr())
        }
    })
}

/// Forwards what the application records with `metrics` 0.25 to the 0.24 recorder.
#[cfg(feature = "prometheus")]
pub(crate) mod of_0_25 {
    use metrics_0_25::Recorder;

    use super::{Arc, Handle};

    pub(super) struct To0_24;

    impl Recorder for To0_24 {
        forward_metric!(metrics_0_25 => metrics, describe_counter, register_counter, Counter);
        forward_metric!(metrics_0_25 => metrics, describe_gauge, register_gauge, Gauge);
        forward_metric!(metrics_0_25 => metrics, describe_histogram, register_histogram, Histogram);
    }

    forward_updates!(metrics_0_25::CounterFn => metrics::Counter, u64, increment absolute);
    forward_updates!(metrics_0_25::GaugeFn => metrics::Gauge, f64, increment decrement set);
    forward_updates!(metrics_0_25::HistogramFn => metrics::Histogram, f64, record);

    /// Installs [`To0_24`] as the global `metrics` 0.25 recorder, unless the application has its own.
    pub(crate) fn collect() {
        drop(metrics_0_25::set_global_recorder(To0_24));
    }
}

/// Returns the current recorder's id (see [`with_recorder`]). This is called for every event, so
/// there is a fast path for the common case of a `metrics` 0.24 recorder.
#[inline(never)]
pub(crate) fn current_recorder() -> usize {
    #[inline(never)]
    fn of_any_version() -> usize {
        with_recorder(|_, number| number)
    }
    metrics::with_recorder(|of_0_24| address_if_installed(of_0_24)).unwrap_or_else(of_any_version)
}

#[cfg(test)]
mod tests {
    use metrics::{NoopRecorder, with_local_recorder};

    use super::*;

    #[cfg(feature = "prometheus")]
    #[test]
    fn counter_increments_once_if_metrics_0_25_forwards_to_a_0_24_recorder() {
        use metrics_util::debugging::{DebugValue, DebuggingRecorder};

        use super::super::series_key::counter;
        use super::of_0_25::To0_24;

        let recorder = DebuggingRecorder::new();
        metrics_0_25::with_local_recorder(&*Box::new(To0_24), || {
            with_local_recorder(&recorder, || {
                counter("events", &[("from", "crate")]).increment(1);
                metrics_0_25::counter!("events", "from" => "application").increment(1);
            });
        });
        let values: Vec<_> =
            recorder.snapshotter().snapshot().into_vec().into_iter().map(|it| it.3).collect();
        assert_eq!(values, [DebugValue::Counter(1), DebugValue::Counter(1)]);
    }

    #[test]
    fn zero_sized_boxed_recorder_is_detected_as_installed() {
        let is_installed = || metrics::with_recorder(|recorder| address_if_installed(recorder).is_some());
        assert!(!is_installed());
        assert!(with_local_recorder(&*Box::new(NoopRecorder), is_installed));
        assert!(metrics_0_25::with_recorder(|recorder| address_if_installed(recorder).is_none()));
    }
}
