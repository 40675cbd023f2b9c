//! Connection settings supplied by the application.
//!
//! | module | purpose |
//! |---|---|
//! | `settings` | addresses and credentials |
//! | `certificates` | the public `Certificates` |
//! | `pem` | reads PEM, and explains its errors |
//! | `tls` | the TLS configuration, and which certificates it trusts |

pub(crate) mod settings;
#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
pub(crate) mod certificates;
#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
pub(crate) mod pem;
#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
pub(crate) mod tls;
