//! Limits how many keys the calls of a process try ahead of their turn, see `locker/acquire/tried.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;

/// The most keys that are being tried, or being released after a try. Without a limit, a burst of
/// calls with many keys sends so many commands that they time out.
const MAX_TRIED: usize = 512;
/// No key is tried for this long after a store error. While one master of a cluster is silent, each
/// call would otherwise block its keys on the healthy masters for a `command_timeout`.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct TriedKeys {
    /// Each tried key has a clone.
    count: Arc<()>,
    /// A [`Moment`].
    paused_until: AtomicU64,
}

impl TriedKeys {
    /// Counts one more key until the result is dropped. Returns `None` if the key must not be tried.
    pub(crate) fn admit(&self, now: Moment) -> Option<Arc<()>> {
        let counted = Arc::clone(&self.count);
        let has_room = Arc::strong_count(&counted) <= MAX_TRIED + 1;
        (has_room && now >= Moment(self.paused_until.load(Ordering::Relaxed))).then_some(counted)
    }

    pub(super) fn note_store_error(&self, now: Moment) {
        self.paused_until.fetch_max((now + PAUSE_AFTER_ERROR).0, Ordering::Relaxed);
    }
}
