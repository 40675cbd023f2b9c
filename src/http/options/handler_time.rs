//! Measures how long a layer's handlers take, so that a waiting request can leave them that time.
//!
//! The hold times of the lock would overestimate it. They include response streams, jobs with the
//! same lock name, and the time for which a request holds one key while it waits for another.

use std::mem::DropGuard;

use super::LayerState;

impl LayerState {
    /// Adds the time until the result is dropped to `handler_time`. A handler that is cancelled at its
    /// client's timeout therefore counts too, or an average that is too low could never rise.
    pub(crate) fn time_handler(&self) -> Box<impl Sized> {
        let add = |started| self.handler_time.add(self.locker.now().since(started));
        Box::new(DropGuard::new(self.locker.now(), add))
    }
}
