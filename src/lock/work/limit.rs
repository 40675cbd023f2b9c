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
    /// Starts the limits of all the work's own locks. Call this when the work has just acquired
    /// them.
    pub(crate) fn begin(self) -> Arc<Self> {
        self.begin_limits(self.holds.iter());
        Arc::new(self)
    }

    /// Starts the default limit of the `acquired` locks.
    ///
    /// If the user has chosen a `max_hold`, the lease is already counting that down. Such a lock
    /// instead extends the default limits of the work around it, which must not cut what the user
    /// has allowed.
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

    /// Whether the work gets only the grace after its call was dropped. That is so if it blocks
    /// other callers, and the user has chosen neither a `max_hold` nor `OnLost::Notify`.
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

/// Applies the grace to the locks of work whose call was dropped.
///
/// The work owns this value, so the grace ends with the work. If the work has moved a handle into
/// another task, that task keeps the lock under the usual limit again.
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
