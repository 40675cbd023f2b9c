//! Runs a setup step once for each metrics recorder.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::versions::current_recorder;

/// Runs a registration once for each recorder, so that a recorder that is installed later gets the series too.
#[derive(Debug, Default)]
pub(crate) struct OncePerRecorder(AtomicUsize);

impl OncePerRecorder {
    pub(crate) fn run(&self, register: impl FnOnce()) {
        let current = current_recorder();
        if self.0.load(Ordering::Relaxed) != current {
            self.0.store(current, Ordering::Relaxed);
            register();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::DropGuard;

    use metrics::{
        Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit, with_local_recorder,
    };

    use crate::clock::Clock;
    use crate::key::LockKey;
    use crate::telemetry::KeyDisplay;
    use crate::telemetry::instruments::lock::LockMetrics;
    use crate::telemetry::instruments::process_wide::Report;

    struct Broken;

    impl Recorder for Broken {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
            panic!("the recorder is broken")
        }

        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            panic!("the recorder is broken")
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            panic!("the recorder is broken")
        }
    }

    /// Destructors that record metrics must catch recorder panics. A destructor can run during
    /// unwinding, where a second panic would abort the process.
    #[test]
    fn panicking_recorder_causes_no_panic_in_drop() {
        let metrics = LockMetrics::new("orders", KeyDisplay::Hashed, Clock::system());
        let key = LockKey::new("42").expect("valid");
        let state = Report::new("up", ("store", "main"), 1.0);
        state.set(Some(1));
        let release = DropGuard::new(None, |result| metrics.forced_release(&key, result));
        with_local_recorder(&Broken, || {
            drop(state);
            drop(release);
        });
    }
}
