//! Converts the result of a step into what the token's state and the caller need.

use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{AnyLease, AttemptEnd};
use crate::lock::work::Hold;
use crate::store::{Holder, StoreError, StoreErrorKind};

/// Classifies an attempt's result by what it may have left in the store, which determines whether a
/// cleanup is needed. `expiry` is the latest time at which a granted lock expires if it is not
/// renewed.
pub(super) fn end_of(result: &Result<Option<LockKey>, AcquireError>, expiry: Moment) -> AttemptEnd {
    match result {
        Ok(_) => AttemptEnd::Granted { until: expiry },
        Err(AcquireError::Contended(holder)) => AttemptEnd::Refused { is_queued: holder.position > 0 },
        Err(AcquireError::Store(error)) if !error.is_unresolved() => AttemptEnd::NotExecuted,
        Err(_) => AttemptEnd::Unanswered,
    }
}

/// Builds the error for a lock held by another request in this process. If that request has since
/// released the lock, the error does not identify a holder.
pub(super) fn held_by(hold: &AnyLease) -> AcquireError {
    let holder = Hold::upgrade(hold).map_or_else(|| Holder::from_value(&[], None), |hold| hold.holder());
    AcquireError::Contended(holder.in_this_process(true))
}

/// Builds the error for a lock that an unused token of this process blocks. The store has just
/// answered, so `key_only` keeps `OnStoreError::Proceed` from running the handler without a lock.
pub(super) fn stuck_leftover() -> AcquireError {
    let message = "the store has not confirmed the release of an earlier call in this process, which still \
         blocks the key: try again";
    AcquireError::Store(StoreError::new(StoreErrorKind::Timeout, message).key_only())
}
