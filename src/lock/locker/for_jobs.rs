//! What jobs, leaders and fills need from a locker, besides acquisitions and [records](super::records).

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use super::Locker;
use super::wait::until_vacant;
use crate::clock::{Moment, WallTime};
use crate::key::LockKey;
use crate::lock::engine::{LockContext, LongWait};
use crate::telemetry::JobMetrics;

impl Locker {
    /// Returns the one value that all clones of this locker store for an upper module.
    pub(crate) fn shared_state<T: Any + Default + Send + Sync>(&self) -> &T {
        let state = self.context.engine.upper_state.get_or_init(|| Box::new(T::default()));
        state.downcast_ref().unwrap_or_else(|| unreachable!("only `jobs` stores a value"))
    }

    /// The date and time that schedules follow.
    pub(crate) fn wall_time(&self) -> WallTime {
        self.context.engine.clock.wall_time()
    }

    /// Whether an operator or NTP can set [`wall_time`](Self::wall_time) during a sleep.
    pub(crate) fn can_wall_time_jump(&self) -> bool {
        self.context.engine.clock.can_be_set()
    }

    /// Calls `call` once at `at`, with the current time, even if the application's runtime is blocked.
    pub(crate) fn call_at(&self, at: Moment, call: impl Fn(Moment) + Send + Sync + 'static) {
        self.context.engine.background.call_at(at, call);
    }

    /// Whether [`no_wait`](Self::no_wait) has made this locker.
    pub(crate) fn skips_busy_locks(&self) -> bool {
        self.context.is_no_wait
    }

    /// Waits until `key` may be free, without acquiring it.
    pub(crate) fn until_vacant(&self, key: &LockKey, pause: Duration) -> impl Future<Output = ()> {
        until_vacant(&self.context, key, pause)
    }

    /// Begins the wait of a call that waits outside of an acquisition.
    pub(crate) fn long_wait(&self) -> LongWait {
        LongWait::new(self.now())
    }

    /// Registers the metrics of jobs for this lock name.
    pub(crate) fn register_job(&self) {
        self.context.engine.names.runs_jobs(self.metrics().name());
    }

    pub(crate) fn metrics_of_scheduled_job(&self, key: &LockKey) -> JobMetrics {
        let names = &self.context.engine.names;
        JobMetrics::new(self.metrics(), names, self.prefixed(key), self.stop_requested().clone())
    }

    /// Returns a copy of this locker configured for leader election. The copy reports leader
    /// metrics and has no `max_hold`, because a leader holds its lock indefinitely.
    pub(crate) fn candidate(&self) -> Self {
        let mut context = LockContext::clone(&self.context);
        // Removing `max_hold` cannot make valid settings invalid, so the fallback is never used.
        context.settings = context.settings.to_builder().max_hold(None).build().unwrap_or(context.settings);
        context.metrics = context.metrics.of_leader();
        context.typical_hold = Arc::default();
        context.engine.names.elects_leader(context.metrics.name());
        self.with_context(context)
    }
}
