//! A cache for metric handles.
//!
//! Looking up a series means building a label list, hashing it and taking a lock, whereas updating
//! a cached handle is one atomic operation. The cache is refreshed when the recorder changes.
//! Entries also expire, because an exporter can drop an idle series, after which updates through
//! the old handle are lost.

use std::fmt;
use std::time::Duration;

use parking_lot::RwLock;

use super::versions::current_recorder;
use crate::clock::Moment;

/// How long a handle is cached. This is far below the idle timeouts after which exporters drop a
/// series, and long enough to make the cost of a lookup negligible.
const HANDLE_LIFETIME: Duration = Duration::from_millis(20);

/// Caches one metric handle, or a struct containing several.
pub(crate) struct CachedHandle<H>(RwLock<Option<Entry<H>>>);

struct Entry<H> {
    handle: H,
    recorder: usize,
    expires: Moment,
}

impl<H> CachedHandle<H> {
    /// Calls `update` with the cached handle, or with a new one from `look_up`.
    pub(crate) fn with<T>(
        &self,
        now: Moment,
        look_up: impl FnOnce() -> H,
        update: impl FnOnce(&H) -> T,
    ) -> T {
        let recorder = current_recorder();
        if let Some(entry) = &*self.0.read()
            && entry.recorder == recorder
            && now < entry.expires
        {
            return update(&entry.handle);
        }
        let entry = Entry { handle: look_up(), recorder, expires: now + HANDLE_LIFETIME };
        let output = update(&entry.handle);
        // Never wait for the write lock. Readers run the application's recorder, and one slow update
        // would block all threads. The old handle is dropped after unlocking for the same reason.
        let _replaced = self.0.try_write().map(|mut cached| cached.replace(entry));
        output
    }
}

impl<H> Default for CachedHandle<H> {
    fn default() -> Self {
        Self(RwLock::new(None))
    }
}

impl<H> fmt::Debug for CachedHandle<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CachedHandle")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use metrics::{Counter, NoopRecorder, counter, with_local_recorder};
    use metrics_util::debugging::{DebugValue, DebuggingRecorder};

    use super::*;

    fn count(cached: &CachedHandle<Counter>, now: Moment) {
        cached.with(now, || counter!("events"), |counter| counter.increment(1));
    }

    fn counted(recorder: &DebuggingRecorder) -> u64 {
        let series = recorder.snapshotter().snapshot().into_vec();
        series.iter().map(|(.., value)| if let DebugValue::Counter(count) = value { *count } else { 0 }).sum()
    }

    #[test]
    fn metrics_are_sent_to_the_currently_installed_recorder() {
        let cached = CachedHandle::default();
        count(&cached, Moment::ORIGIN);
        with_local_recorder(&NoopRecorder, || count(&cached, Moment::ORIGIN));
        let recorders = [DebuggingRecorder::new(), DebuggingRecorder::new()];
        for recorder in &recorders {
            with_local_recorder(recorder, || (0..3).for_each(|_| count(&cached, Moment::ORIGIN)));
        }
        assert_eq!(recorders.each_ref().map(counted), [3, 3]);
    }

    #[test]
    fn cached_metric_handle_expires_on_time_even_if_it_is_used_constantly() {
        let cached = CachedHandle::default();
        let look_ups = Cell::new(0);
        for used in 0..100 {
            cached.with(
                Moment::ORIGIN + HANDLE_LIFETIME / 10 * used,
                || look_ups.set(look_ups.get() + 1),
                |()| (),
            );
        }
        assert_eq!(look_ups.get(), 10);
    }
}
