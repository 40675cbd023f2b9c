//! Why work was [cut](super::expiry), and what the log says about it.

use std::fmt;

use crate::error::LostReason;

/// Why work was cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// One of the work's locks was lost.
    Lost(LostReason),
    Dropped,
    RuntimeEnded,
    /// A response body of unknown length was dropped before its end.
    StreamDropped,
    /// A response body of known length did not end within one TTL after its client had left.
    SlowBody,
    /// The handler's response says that a part of its work timed out.
    TimedOut,
    /// The lock's guard was dropped while `HeldLock::run` was running work elsewhere.
    GuardDropped,
}

impl Cause {
    /// Whether a place that is [only a limit](super::Hold::is_only_a_limit) is freed despite the cut. These
    /// causes are routine, so a few slow calls, or clients that leave, would otherwise use up all places.
    pub(super) fn spares_limits(self) -> bool {
        matches!(self, Self::TimedOut | Self::StreamDropped)
    }

    /// Whether a response body was cut because its client had left.
    pub(crate) fn is_of_response(self) -> bool {
        matches!(self, Self::StreamDropped | Self::SlowBody)
    }
}

/// The advice in the log for each cause that an exiting process can produce.
const AT_EXIT: &str = "shut down with Locker::serve_until or Locker::drain";

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(LostReason::MaxHold) => f.write_str("the work exceeded max_hold"),
            Self::Lost(LostReason::Drained) => f.write_str("the work outlasted the timeout of the drain"),
            Self::Lost(reason) => write!(f, "a lock of the work was lost: {reason}"),
            Self::Dropped => write!(
                f,
                "its future was dropped, as by a timeout, an abort or the end of the runtime. If the process \
                 is exiting, {AT_EXIT}"
            ),
            Self::RuntimeEnded => write!(f, "the runtime ended: {AT_EXIT}"),
            Self::StreamDropped => f.write_str(
                "a response stream was dropped before its end, as when its client leaves: choose \
                 OnDisconnect::Stop for a stream that only reads, and HeldLocks::stream for one that writes",
            ),
            Self::SlowBody => f.write_str(
                "a response body did not end within one TTL after its client had left: choose \
                 OnDisconnect::Stop for a body that writes nothing",
            ),
            Self::TimedOut => f.write_str(
                "the handler ended with a timeout, such as 408, 504, DEADLINE_EXCEEDED or CANCELLED, so its \
                 outcome is unknown. If no write can be in flight, answer with another status",
            ),
            Self::GuardDropped => write!(
                f,
                "the lock's owner ended while HeldLock::run was still running work. If the process is \
                 exiting, {AT_EXIT}"
            ),
        }
    }
}
