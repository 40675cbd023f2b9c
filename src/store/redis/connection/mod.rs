//! Opens and drives connections. TCP, TLS and Unix sockets all use the same `Pipe`.

#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
pub(super) mod certificates;
pub(super) mod connector;
mod first_attempt;
mod greeting;
mod handshake;
pub(super) mod link;
pub(super) mod optional;
#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
pub(super) mod pem;
mod redis_rs;
mod pipe;
pub(super) mod predecessor;
pub(super) mod replacement;
mod reply_check;
#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
pub(super) mod tls;
mod tcp;
pub(super) mod settings;
mod silence;
pub(super) mod silent;
pub(super) mod stage;
mod tracking;
pub(super) mod task;
