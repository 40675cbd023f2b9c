//! Read-only descriptions of a held lock, for errors and inspection.

use std::time::Duration;

use super::period::LeaseState;
use super::{Duty, Lease, Usage};
use crate::key::LockKey;
use crate::store::{Holder, OwnerToken};

/// A snapshot of one held lock, for the inspection API.
#[derive(Clone, Debug)]
pub(crate) struct HeldSnapshot {
    /// The lock's name in metrics.
    pub(crate) lock: &'static str,
    pub(crate) key: LockKey,
    pub(crate) token: OwnerToken,
    /// The release has begun, and the store has not confirmed it. The command may not have been
    /// sent yet.
    pub(crate) releasing: bool,
    pub(crate) held_for: Duration,
    pub(crate) remaining: Duration,
    pub(crate) fencing_token: Option<u64>,
    /// The number of renewals that have failed since the last successful one.
    pub(crate) failed_renewals: u32,
}

impl<U: Usage> Lease<U> {
    /// Returns the holder details to include in the error when another request finds this lock
    /// held.
    pub(in crate::lock) fn holder(&self) -> Holder {
        Holder::new(self.token().clone(), Some(self.remaining()))
    }

    /// Returns a snapshot of this lock, or `None` if it has been lost or its release has finished.
    pub(in crate::lock) fn snapshot(&self) -> Option<HeldSnapshot> {
        let now = self.now();
        let is_valid = self.period.state() == LeaseState::Held && now < self.lost_at();
        let (releasing, failed_renewals) = match &self.state.lock().duty {
            Duty::Renew(renewing) if is_valid => (false, renewing.failures),
            Duty::Release(_) => (true, 0),
            _ => return None,
        };
        Some(HeldSnapshot {
            lock: self.metrics().name(),
            key: self.key().clone(),
            token: self.token().clone(),
            releasing,
            held_for: self.held_for(now),
            remaining: self.lost_at().since(now),
            fencing_token: self.fencing_token.get().copied(),
            failed_renewals,
        })
    }
}
