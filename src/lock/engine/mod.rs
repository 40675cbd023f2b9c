//! What the acquisitions and held locks of a locker share.
//!
//! There is one [`Engine`] for each builder, with the store, the table of claims and the background
//! thread. A [`LockContext`] adds what differs between routes and jobs: settings, and a name.

pub(super) mod flights;
mod probe;
pub(super) mod release_tasks;
mod typical_hold;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use tokio::sync::watch;
use tokio::task;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::flights::Flights;
use self::release_tasks::ReleaseTasks;
use self::typical_hold::TypicalHold;
use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::lock::keeper::Keeper;
use crate::lock::settings::LockSettings;
use crate::lock::store_health::availability::Availability;
use crate::lock::store_health::metered_store::MeteredStore;
use crate::lock::table::{LocalHolder, Table};
use crate::telemetry::{HotKeys, LockMetrics, LockNames, StoreMetrics};

/// Shared by all lockers that were made from one builder.
pub(crate) struct Engine {
    pub(crate) store: Arc<dyn MeteredStore>,
    pub(crate) store_metrics: StoreMetrics,
    pub(crate) availability: Arc<Availability>,
    pub(crate) keeper: Keeper,
    pub(crate) clock: Clock,
    pub(crate) table: Table,
    pub(crate) hot_keys: HotKeys,
    pub(crate) names: Arc<LockNames>,
    pub(super) flights: Flights,
    pub(crate) prefix: Vec<u8>,
    /// Claims, and handlers that outlive their locks and clients. Closed when the locker shuts down.
    pub(crate) tasks: TaskTracker,
    pub(super) release_tasks: ReleaseTasks,
    /// The process is about to end: leaders return, and new work is refused.
    pub(crate) shutdown: CancellationToken,
    /// Work that holds a lock is refused too.
    pub(crate) closed: CancellationToken,
    /// The locks whose guards tasks had when a drain began.
    pub(super) guards_of_tasks: OnceLock<HashMap<task::Id, Vec<Weak<dyn LocalHolder>>>>,
    /// The locks under which the work of a leader runs.
    pub(super) leaders: watch::Sender<Vec<Weak<dyn LocalHolder>>>,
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

    pub(crate) fn prefixed(&self, key: &LockKey) -> LockKey {
        key.prefixed(&self.engine.prefix)
    }
}
