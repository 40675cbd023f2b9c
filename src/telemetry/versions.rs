//! The supported versions of `metrics`, each of which has a global recorder of its own.
//!
//! The crate records with the types of 0.24. An event goes to one recorder: that of the oldest
//! version that has one. For a further version, add a dependency, and an entry to `versions!`.
//!
//! `prometheus::install` also collects what the application records with a later version. That
//! takes the place of that version's recorder for good, and the application may be about to install
//! one. So the place is taken only with the first locker, the first scrape, or the first event of
//! the thread that has called `install`.

use std::sync::Arc;

use metrics::Recorder;

/// The address of a recorder, or `None` for the one that `metrics` uses until one is installed.
///
/// `metrics` cannot be asked. Its substitute is a static without a size. A global recorder without
/// a size is boxed instead, which makes its address equal to its alignment.
fn address_if_installed<R: ?Sized>(recorder: &R) -> Option<usize> {
    let address = std::ptr::from_ref(recorder).cast::<()>().addr();
    (size_of_val(recorder) > 0 || address == align_of_val(recorder)).then_some(address)
}

/// Makes `$bridge` a recorder of the version `$from` that passes everything to the recorder of `$to`.
macro_rules! bridge {
    ($bridge:ty, $from:ident => $to:ident) => {
        impl $from::Recorder for $bridge {
            bridge!($from => $to, describe_counter, register_counter, Counter);
            bridge!($from => $to, describe_gauge, register_gauge, Gauge);
            bridge!($from => $to, describe_histogram, register_histogram, Histogram);
        }
        bridge!($from::CounterFn for $to::Counter: u64, increment absolute);
        bridge!($from::GaugeFn for $to::Gauge: f64, increment decrement set);
        bridge!($from::HistogramFn for $to::Histogram: f64, record);
    };
    ($from:ident => $to:ident, $describe:ident, $register:ident, $handle:ident) => {
        fn $describe(&self, name: $from::KeyName, unit: Option<$from::Unit>, help: $from::SharedString) {
            let unit = unit.and_then(|unit| $to::Unit::from_string(unit.as_str()));
            $to::with_recorder(|to| to.$describe(name.as_str().to_owned().into(), unit, help.into_owned().into()));
        }

        fn $register(&self, key: &$from::Key, origin: &$from::Metadata<'_>) -> $from::$handle {
            let labels = key.labels().map(|label| $to::Label::new(label.key().to_owned(), label.value().to_owned()));
            let key = $to::Key::from_parts(key.name().to_owned(), labels.collect::<Vec<_>>());
            // The crate's own level. In the other direction, the recorder ignores levels.
            let origin = $to::Metadata::new(origin.target(), $to::Level::INFO, origin.module_path());
            Arc::new(Handle($to::with_recorder(|to| to.$register(&key, &origin)))).into()
        }
    };
    ($from:ident::$updates:ident for $handle:ty: $value:ty, $($update:ident)+) => {
        impl $from::$updates for Handle<$handle> {
            $(fn $update(&self, value: $value) {
                self.0.$update(value);
            })+
        }
    };
}

/// Two methods of a recorder that calls `Self::arrive`, and passes the event to the recorder that there is then.
#[cfg(feature = "prometheus")]
macro_rules! first_event {
    ($version:ident, $describe:ident, $register:ident, $handle:ident) => {
        fn $describe(
            &self,
            name: $version::KeyName,
            unit: Option<$version::Unit>,
            help: $version::SharedString,
        ) {
            Self::arrive();
            $version::with_recorder(|to| to.$describe(name, unit, help));
        }

        fn $register(&self, key: &$version::Key, origin: &$version::Metadata<'_>) -> $version::$handle {
            Self::arrive();
            $version::with_recorder(|to| to.$register(key, origin))
        }
    };
}

/// A counter, gauge or histogram of another version.
struct Handle<H>(H);

macro_rules! versions {
    ($($version:ident: $to_it:ident),+) => {
        $(
            struct $to_it;
            bridge!($to_it, metrics => $version);
        )+

        /// Calls `f` with the recorder for this crate's metrics, and with a number that differs
        /// between recorders that exist at the same time.
        pub(super) fn with_recorder<T>(f: impl FnOnce(&dyn Recorder, usize) -> T) -> T {
            metrics::with_recorder(|oldest| {
                let installed = address_if_installed(oldest).map(|address| (oldest, address))
                    $(.or_else(|| Some((&$to_it, $version::with_recorder(|it| address_if_installed(it))?))))+;
                // A local recorder without a size can look like none.
                let (recorder, address) = installed.unwrap_or((oldest, std::ptr::from_ref(oldest).addr()));
                f(recorder, address)
            })
        }

        /// Passes what the application records with a later version to the recorder of 0.24.
        #[cfg(feature = "prometheus")]
        pub(super) mod later {
            use std::any::Any;
            use std::cell::RefCell;
            use std::sync::atomic::{AtomicBool, Ordering};

            use super::{Arc, Handle, address_if_installed};

            static IS_WANTED: AtomicBool = AtomicBool::new(false);

            thread_local! {
                static UNTIL_FIRST_EVENT: RefCell<Vec<Box<dyn Any>>> = RefCell::default();
            }

            pub(super) struct ToOldest;
            /// The local recorder of the thread that has called [`collect_soon`], for one event.
            struct FirstEvent;

            $(
                bridge!(ToOldest, $version => metrics);
                impl $version::Recorder for FirstEvent {
                    first_event!($version, describe_counter, register_counter, Counter);
                    first_event!($version, describe_gauge, register_gauge, Gauge);
                    first_event!($version, describe_histogram, register_histogram, Histogram);
                }
            )+

            impl FirstEvent {
                fn arrive() {
                    drop(UNTIL_FIRST_EVENT.take());
                    collect_now();
                }
            }

            pub(crate) fn collect_soon() {
                IS_WANTED.store(true, Ordering::SeqCst);
                $(if $version::with_recorder(|it| address_if_installed(it)).is_none() {
                    let guard = $version::set_default_local_recorder(&FirstEvent);
                    UNTIL_FIRST_EVENT.with_borrow_mut(|guards| guards.push(Box::new(guard)));
                })+
            }

            /// Does nothing before [`collect_soon`]. A version that has a recorder keeps it.
            pub(crate) fn collect_now() {
                if IS_WANTED.load(Ordering::SeqCst) {
                    $(drop($version::set_global_recorder(ToOldest));)+
                }
            }
        }
    };
}

versions!(metrics_0_25: To0_25);

/// The number that [`with_recorder`] passes. Each event asks for it, so the usual case is apart.
#[inline(never)]
pub(super) fn current_recorder() -> usize {
    #[inline(never)]
    fn of_any_version() -> usize {
        with_recorder(|_, number| number)
    }
    metrics::with_recorder(|oldest| address_if_installed(oldest)).unwrap_or_else(of_any_version)
}

#[cfg(test)]
mod tests {
    use metrics::{NoopRecorder, with_local_recorder};

    use super::*;

    #[cfg(feature = "prometheus")]
    #[test]
    fn event_counts_once_if_the_later_version_passes_it_on() {
        use metrics_util::debugging::{DebugValue, DebuggingRecorder};

        use super::super::series_key::counter;
        use super::later::ToOldest;

        let recorder = DebuggingRecorder::new();
        metrics_0_25::with_local_recorder(&*Box::new(ToOldest), || {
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
    fn boxed_recorder_without_a_size_is_told_from_none() {
        let is_installed = || metrics::with_recorder(|recorder| address_if_installed(recorder).is_some());
        assert!(!is_installed());
        assert!(with_local_recorder(&*Box::new(NoopRecorder), is_installed));
        assert!(metrics_0_25::with_recorder(|recorder| address_if_installed(recorder).is_none()));
    }
}
