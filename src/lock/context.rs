//! What the acquisitions and held locks of a locker share.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::lock::availability::Availability;
use crate::lock::flights::Flights;
use crate::lock::keeper::Keeper;
use crate::lock::metered_store::MeteredStore;
use crate::lock::queue::{Queues, Requester};
use crate::lock::release_tasks::ReleaseTasks;
use crate::lock::removals::Removals;
use crate::lock::settings::LockSettings;
use crate::lock::typical_hold::TypicalHold;
use crate::telemetry::{HotKeys, LockMetrics, LockNames, StoreMetrics};

/// If the head of a queue reports nothing for `command_timeout` and this time, the next request passes it.
pub(super) const REPORT_GRACE: Duration = Duration::from_secs(1);

/// Shared by all lockers that were made from one builder.
pub(crate) struct Engine {
    pub(crate) store: Arc<dyn MeteredStore>,
    pub(crate) store_metrics: StoreMetrics,
    pub(crate) availability: Arc<Availability>,
    pub(crate) keeper: Keeper,
    pub(crate) clock: Clock,
    pub(crate) queues: Queues,
    pub(crate) hot_keys: HotKeys,
    pub(crate) names: Arc<LockNames>,
    pub(super) flights: Flights,
    pub(crate) prefix: Vec<u8>,
    /// Acquisitions, held locks, clean-ups, and handlers that outlive their locks and clients. Closed when the locker shuts down.
    pub(crate) tasks: TaskTracker,
    pub(super) release_tasks: ReleaseTasks,
    pub(super) removals: Arc<Removals>,
    /// Ends waiting when the locker shuts down.
    pub(crate) shutdown: CancellationToken,
}

impl Engine {
    /// Whether acquisitions fail at once because the store is down.
    pub(crate) fn is_down(&self) -> bool {
        self.availability.outage(self.clock.now()).is_some_and(|error| error.is_outage())
    }
}

/// An engine with the settings and the name of one lock.
#[derive(Clone)]
pub(crate) struct LockContext {
    pub(crate) engine: Arc<Engine>,
    pub(crate) settings: LockSettings,
    pub(crate) metrics: LockMetrics,
    pub(crate) typical_hold: Arc<TypicalHold>,
}

impl LockContext {
    pub(crate) fn register_metrics(&self) {
        let Self { engine, settings, metrics, .. } = self;
        metrics.once_per_recorder(|| engine.names.used(metrics.name(), settings.ttl(), settings.max_wait()));
    }

    /// When a lock that was acquired, or renewed, by a command sent at `sent` has to be considered expired.
    pub(crate) fn deadline(&self, sent: Moment) -> Moment {
        sent + self.settings.lease()
    }

    /// A request of this lock name that started at `since`.
    pub(super) fn requester(&self, since: Moment) -> Requester {
        let reports_every = self.settings.command_timeout() + REPORT_GRACE;
        Requester { lock: self.metrics.name(), since, reports_every }
    }

    pub(crate) fn prefixed(&self, key: &LockKey) -> LockKey {
        key.prefixed(&self.engine.prefix)
    }
}
