//! Measures how long a layer's handlers take, so that a waiting request can leave them that time.
//!
//! The hold times of the lock would overestimate it. They include response streams, jobs with the
//! same lock name, and the time for which a request holds one key while it waits for another.

use std::sync::Arc;

use crate::average::MovingAverage;
use crate::clock::{Clock, Moment};

/// Adds the time until it is dropped to an average. A handler that is cancelled at its client's
/// timeout therefore counts too, or an average that is too low could never rise.
pub(crate) struct HandlerTimer {
    average: Arc<MovingAverage>,
    clock: Clock,
    started: Moment,
}

impl HandlerTimer {
    pub(crate) fn start(average: &Arc<MovingAverage>, clock: &Clock) -> Box<Self> {
        Box::new(Self { average: Arc::clone(average), clock: clock.clone(), started: clock.now() })
    }
}

impl Drop for HandlerTimer {
    fn drop(&mut self) {
        self.average.add(self.clock.now().since(self.started));
    }
}
