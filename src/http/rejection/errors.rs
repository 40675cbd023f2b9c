//! The errors that convert into a [`Rejection`].

use super::Rejection;
use crate::error::{AcquireError, LockError, LostReason};
use crate::key::KeyError;
use crate::lock::LockSettings;
use crate::store::StoreError;

/// Calls the macro `$apply` with each of these errors, so that no integration can forget one.
#[cfg(any(feature = "axum", feature = "tonic-0_14"))]
macro_rules! for_each_error {
    ($apply:ident) => {
        $apply!($crate::AcquireError);
        $apply!($crate::KeyError);
        $apply!($crate::LockError);
        $apply!($crate::LostReason);
        $apply!($crate::StoreError);
    };
}
#[cfg(any(feature = "axum", feature = "tonic-0_14"))]
pub(crate) use for_each_error;

impl From<KeyError> for Rejection {
    fn from(error: KeyError) -> Self {
        Self::NoKey(error)
    }
}

impl From<AcquireError> for Rejection {
    fn from(error: AcquireError) -> Self {
        Self::from_acquire(&error, &LockSettings::default(), None)
    }
}

impl From<LostReason> for Rejection {
    fn from(reason: LostReason) -> Self {
        Self::LockLost(reason)
    }
}

/// Converts to [`Rejection::Interrupted`], because the handler may have done a part of its work
/// before the store call failed.
impl From<StoreError> for Rejection {
    fn from(error: StoreError) -> Self {
        Self::Interrupted { kind: error.kind() }
    }
}

impl From<LockError> for Rejection {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Acquire(error) => error.into(),
            LockError::Lost(reason) => reason.into(),
            LockError::Store(error) => error.into(),
        }
    }
}
