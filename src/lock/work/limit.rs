//! Starts the default `max_hold` that the [rules](super::rules) give to some work. `hold/countdown.rs` counts
//! it down.

use std::sync::Arc;
use std::time::Duration;

use super::hold::Hold;
use super::rules::AfterDrop;
use super::scope::Scope;
use crate::error::LostReason;
use crate::lock::settings::OnLost;
use crate::telemetry::Event;

/// The least time that dropped work gets. A TTL can be far shorter than a healthy write.
const SHORTEST_GRACE: Duration = Duration::from_secs(30);

impl Scope {
    /// Starts the limits of the work's own locks, which it has just acquired.
    pub(crate) fn begin(self) -> Arc<Self> {
        self.begin_limits(self.holds.iter());
        Arc::new(self)
    }

    /// Starts the default limit of the `acquired` locks. A chosen `max_hold` is already running, and
    /// extends the default limits of the callers instead.
    pub(crate) fn begin_limits<'a>(&self, acquired: impl Iterator<Item = &'a Arc<Hold>>) {
        let settings = &self.context.settings;
        for hold in acquired {
            if settings.is_max_hold_chosen() {
                hold.begin_extension(self.locks_of_callers().cloned().collect());
            } else if let Some(length) = self.kind.rules().limit {
                hold.begin_limit(length, self.has_grace().then(|| settings.ttl().max(SHORTEST_GRACE)));
            }
        }
    }

    /// Whether the work gets only a short time after its call was dropped.
    fn has_grace(&self) -> bool {
        let blocks_others = match self.kind.rules().after_drop {
            AfterDrop::SameLimit => false,
            AfterDrop::Grace => true,
            AfterDrop::GraceIfNested => self.locks_of_callers().next().is_some(),
        };
        let settings = &self.context.settings;
        blocks_others && settings.on_lost() == OnLost::Abort && !settings.is_max_hold_chosen()
    }
}

/// Limits the locks of work whose call was dropped, until this value is dropped with that work. A handle
/// that the work has moved into a task then has the usual limit again.
pub(super) struct Grace(Arc<Scope>);

impl Grace {
    pub(super) fn start(scope: &Arc<Scope>) -> Option<Self> {
        scope.has_grace().then(|| {
            scope.holds.iter().for_each(Hold::start_grace);
            Self(Arc::clone(scope))
        })
    }
}

impl Drop for Grace {
    fn drop(&mut self) {
        if let Some((hold, LostReason::MaxHold)) = self.0.own_loss() {
            self.0.context.metrics.log().of_key(Event::GraceEnded, hold.key());
        }
        self.0.holds.iter().for_each(Hold::lift_grace);
    }
}
