//! [`KeyError`].

use std::borrow::Cow;
use std::fmt;

/// Why a request has no lock key.
///
/// The handler does not run. The client gets 400 if the request is at fault, and 500 if the application is. The message of
/// this error is logged. The client does not see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyError {
    /// The key, or a part of it, is missing or empty: 400.
    Missing,
    /// A part of the key is missing from the request, duplicated or invalid (such as letters
    /// instead of a number): HTTP 400.
    Invalid(Cow<'static, str>),
    /// The request reached the lock without a matched route: 404.
    NoRoute,
    /// The application is at fault: 500, and an error is logged.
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
