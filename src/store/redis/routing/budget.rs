//! The timeout of an operation that sends several commands, one after the other.

use std::time::Duration;

use crate::clock::{Clock, Moment};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub(crate) started: Moment,
    limit: Duration,
}

impl Budget {
    pub(crate) fn start(limit: Duration) -> Self {
        Self { started: Clock::system().now(), limit }
    }

    pub(crate) fn used(self) -> Duration {
        Clock::system().now().since(self.started)
    }

    pub(crate) fn left(self) -> Duration {
        self.limit.saturating_sub(self.used())
    }

    /// The timeout of the next command: the time that is left, but at least half of `limit`.
    /// Without that minimum, a process pause could use up the budget. The command would then time
    /// out before a healthy server can answer, and the store would report an outage and suspect a
    /// failover.
    pub(crate) fn for_command(self) -> Duration {
        self.left().max(self.limit / 2)
    }
}
