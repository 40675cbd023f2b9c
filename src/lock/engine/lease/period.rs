//! The period during which this process may assume that it holds a lock.
//!
//! ```text
//!          extend (renewal confirmed)
//!            ┌───┐
//!            ▼   │        release
//!  grant ──► Held ─────────────────────► Released
//!            │   lose(reason), or the deadline has passed
//!            └─────────────────────────► Lost(reason)
//! ```
//!
//! **Invariant:** a released or lost lease never becomes `Held` again, even if the store later
//! confirms a renewal.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::Moment;
use crate::error::LostReason;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    Released,
    Lost(LostReason),
}

#[derive(Debug)]
pub(super) struct Period {
    /// The send time of the last acquisition or renewal that the store confirmed. Measuring the
    /// lease from this time is safe, because the key's TTL cannot start before the command is sent.
    confirmed: AtomicU64,
    /// Whether the lock was released or lost. Empty while it is held.
    end: OnceLock<LeaseState>,
}

impl Period {
    pub(super) fn new(sent: Moment) -> Self {
        Self { confirmed: AtomicU64::new(sent.0), end: OnceLock::new() }
    }

    pub(super) fn confirmed(&self) -> Moment {
        Moment(self.confirmed.load(Ordering::Acquire))
    }

    pub(super) fn state(&self) -> LeaseState {
        self.end.get().copied().unwrap_or(LeaseState::Held)
    }

    /// Extends the lease after a confirmed renewal. `sent` is the renewal's send time. A late reply
    /// to an older renewal never shortens the lease.
    pub(super) fn extend(&self, sent: Moment) {
        self.confirmed.fetch_max(sent.0, Ordering::AcqRel);
    }

    /// Marks the lease as lost. Returns `false` if it was already released or lost.
    pub(super) fn lose(&self, reason: LostReason) -> bool {
        self.end.set(LeaseState::Lost(reason)).is_ok()
    }

    /// Marks the lease as released, unless it is already lost. Returns the resulting state.
    pub(super) fn release(&self) -> LeaseState {
        *self.end.get_or_init(|| LeaseState::Released)
    }

    pub(super) fn lost_reason(&self) -> Option<LostReason> {
        if let LeaseState::Lost(reason) = self.state() { Some(reason) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_or_released_lease_ignores_later_state_changes() {
        for &reason in LostReason::ALL {
            let lease = Period::new(Moment(5));
            assert!(lease.lose(reason));
            assert!(!lease.lose(LostReason::MaxHold) && lease.release() == LeaseState::Lost(reason));
            lease.extend(Moment(9));
            assert_eq!(lease.state(), LeaseState::Lost(reason));
        }
        let lease = Period::new(Moment(5));
        assert!(lease.release() == LeaseState::Released && !lease.lose(LostReason::Expired));
        assert_eq!(lease.state(), LeaseState::Released);
    }

    #[test]
    fn out_of_order_renewal_reply_does_not_shorten_the_lease() {
        let lease = Period::new(Moment(5));
        lease.extend(Moment(9));
        lease.extend(Moment(7));
        assert_eq!(lease.confirmed(), Moment(9));
    }
}
