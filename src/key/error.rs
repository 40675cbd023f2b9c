//! Defines [`KeyError`].

use std::borrow::Cow;
use std::fmt;

/// The reason why a lock key could not be built for a request.
///
/// The handler does not run. The client gets HTTP 400 if the request is at fault, or 500 if the
/// application is at fault. The error message is logged but not sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyError {
    /// The key or one of its parts is missing or empty. Results in HTTP 400.
    Missing,
    /// A key part is missing from the request, duplicated or invalid (such as letters instead of a
    /// number). Results in HTTP 400.
    Invalid(Cow<'static, str>),
    /// The request reached the lock layer without matching a route. Results in HTTP 404.
    NoRoute,
    /// The application is at fault. Results in HTTP 500 and is logged as an error.
    Application(Cow<'static, str>),
}

impl KeyError {
    /// Whether the client can fix the error by correcting its request. If `false`, the fault is in
    /// the application.
    pub fn is_fault_of_client(&self) -> bool {
        !matches!(self, Self::Application(_))
    }
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "the lock key or a part of it is missing or empty",
            Self::NoRoute => "no route was matched before the lock: add the lock with route_layer",
            Self::Invalid(reason) | Self::Application(reason) => reason,
        })
    }
}

impl std::error::Error for KeyError {}
