//! Lets `?` convert each lock error in a tonic handler.

use tonic::{Code, Status};

use super::Rejection;
use super::errors::for_each_error;

/// The status that a [`LockLayer`](crate::LockLayer) sends for this rejection.
impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Self {
        Self::new(Code::from_i32(rejection.answer().grpc_status.into()), rejection.message())
    }
}

macro_rules! through_rejection {
    ($error:ty) => {
        /// The status of the error's [`Rejection`].
        impl From<$error> for Status {
            fn from(error: $error) -> Self {
                Rejection::from(error).into()
            }
        }
    };
}

for_each_error!(through_rejection);
