//! Logs that a call is still waiting. Without that line, an instance that waits for a long
//! migration looks like one that hangs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::Holder;
use crate::telemetry::{Details, Event, LockMetrics};

const FIRST_AFTER: Duration = Duration::from_secs(10);
const REPEAT_EVERY: Duration = Duration::from_mins(1);

/// The wait of one call, for all of its keys. This needs no timer, because a waiting call wakes
/// about once a second anyway.
pub(crate) struct LongWait {
    began: Moment,
    /// The [`Moment`] at which the next line is due. The keys of a call can wait concurrently.
    due: AtomicU64,
}

impl LongWait {
    pub(crate) fn new(began: Moment) -> Self {
        Self { began, due: (began + FIRST_AFTER).0.into() }
    }

    /// Notes that the call goes on waiting for `key`, and logs that if a line is due.
    pub(crate) fn note(&self, metrics: &LockMetrics, key: &LockKey, holder: impl FnOnce() -> Option<Holder>) {
        let now = metrics.clock().now();
        if now < Moment(self.due.load(Ordering::Relaxed)) {
            return;
        }
        self.due.store((now + REPEAT_EVERY).0, Ordering::Relaxed);
        let (holder, wait) = (holder(), Some(now.since(self.began)));
        metrics.log().write(Event::LongWait, Details { holder: holder.as_ref(), wait, ..Details::of(key) });
    }
}
