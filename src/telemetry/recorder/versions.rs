//! Supports both `metrics` 0.24 and 0.25. Each version has a global recorder of its own.
//!
//! Internally, this crate uses the 0.25 API. Each event goes to exactly one recorder: the
//! application's 0.24 recorder if it has one, and otherwise the 0.25 recorder.
//!
//! `prometheus::install` also exports the application's 0.24 metrics, by installing a 0.24 recorder
//! that forwards to 0.25. This crate's own metrics skip that recorder.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use metrics::Recorder;

/// Whether the global 0.24 recorder is this crate's own, which only forwards to 0.25.
static FORWARDS_0_24: AtomicBool = AtomicBool::new(false);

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

/// Passes this crate's metrics to the `metrics` 0.24 recorder.
struct To0_24;

impl Recorder for To0_24 {
    forward_metric!(metrics => metrics_0_24, describe_counter, register_counter, Counter);
    forward_metric!(metrics => metrics_0_24, describe_gauge, register_gauge, Gauge);
    forward_metric!(metrics => metrics_0_24, describe_histogram, register_histogram, Histogram);
}

forward_updates!(metrics::CounterFn => metrics_0_24::Counter, u64, increment absolute);
forward_updates!(metrics::GaugeFn => metrics_0_24::Gauge, f64, increment decrement set);
forward_updates!(metrics::HistogramFn => metrics_0_24::Histogram, f64, record);

/// The address of the application's own 0.24 recorder, if it has one.
fn address_of_0_24() -> Option<usize> {
    metrics_0_24::with_recorder(|recorder| {
        // The forwarder has no size, which tells it from a thread's local recorder, as in a test.
        let is_forwarder = size_of_val(recorder) == 0 && FORWARDS_0_24.load(Ordering::Relaxed);
        address_if_installed(recorder).filter(|_| !is_forwarder)
    })
}

/// Calls `f` with the active recorder and its id. The id is the recorder's address, so it may be
/// reused after that recorder is dropped.
pub(crate) fn with_recorder<T>(f: impl FnOnce(&dyn Recorder, usize) -> T) -> T {
    match address_of_0_24() {
        Some(address) => f(&To0_24, address),
        None => metrics::with_recorder(|recorder| f(recorder, std::ptr::from_ref(recorder).addr())),
    }
}

/// Returns the current recorder's id (see [`with_recorder`]).
#[inline(never)]
pub(crate) fn current_recorder() -> usize {
    with_recorder(|_, id| id)
}

/// Installs one recorder for both versions.
#[cfg(feature = "prometheus")]
pub(crate) mod both {
    use super::{Arc, FORWARDS_0_24, Handle, Ordering, address_if_installed};

    /// Passes what the application records with `metrics` 0.24 to the 0.25 recorder.
    struct To0_25;

    impl metrics_0_24::Recorder for To0_25 {
        forward_metric!(metrics_0_24 => metrics, describe_counter, register_counter, Counter);
        forward_metric!(metrics_0_24 => metrics, describe_gauge, register_gauge, Gauge);
        forward_metric!(metrics_0_24 => metrics, describe_histogram, register_histogram, Histogram);
    }

    forward_updates!(metrics_0_24::CounterFn => metrics::Counter, u64, increment absolute);
    forward_updates!(metrics_0_24::GaugeFn => metrics::Gauge, f64, increment decrement set);
    forward_updates!(metrics_0_24::HistogramFn => metrics::Histogram, f64, record);

    /// Either version has a recorder already.
    pub(crate) struct InstalledAlready;

    /// Makes `recorder` the global recorder of both versions.
    pub(crate) fn install(recorder: impl metrics::Recorder + Sync + 'static) -> Result<(), InstalledAlready> {
        // A global recorder cannot be removed, so check 0.25 before changing 0.24.
        if metrics::with_recorder(|recorder| address_if_installed(recorder).is_some()) {
            return Err(InstalledAlready);
        }
        metrics_0_24::set_global_recorder(To0_25).map_err(|_| InstalledAlready)?;
        FORWARDS_0_24.store(true, Ordering::Relaxed);
        metrics::set_global_recorder(recorder).map_err(|_| InstalledAlready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_sized_boxed_recorder_is_detected_as_installed() {
        let has_0_25 = || metrics::with_recorder(|recorder| address_if_installed(recorder).is_some());
        let has_0_24 = || address_of_0_24().is_some();
        assert!(!has_0_25() && !has_0_24());
        assert!(metrics::with_local_recorder(&*Box::new(metrics::NoopRecorder), has_0_25));
        assert!(metrics_0_24::with_local_recorder(&*Box::new(metrics_0_24::NoopRecorder), has_0_24));
    }
}
