//! The default `max_hold` of jobs and cache fills. Without one, work that hangs would keep its key
//! forever.

use std::time::Duration;

use crate::lock::HeldLock;

const SHORTEST: Duration = Duration::from_secs(3600);
/// The highest `max_hold` that a user can set.
const LONGEST: Duration = Duration::from_secs(7 * 24 * 3600);

/// Lets the work that now begins under `held` run for one hour, or for `allowed` if that is longer. A
/// `max_hold` that the user chose stays.
pub(super) fn limit_by_default(held: &HeldLock, allowed: Duration) {
    held.hold().limit_by_default(held_for(held) + allowed.clamp(SHORTEST, LONGEST));
}

pub(super) fn held_for(held: &HeldLock) -> Duration {
    held.hold().context().engine.clock.now().since(held.hold().starts_at())
}
