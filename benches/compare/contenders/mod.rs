//! The locks that are compared.
//!
//! | module | purpose |
//! |---|---|
//! | `peers` | this crate, other crates, and a hand-written lock |
//! | `reconnecting` | a hand-written middleware that survives a failover |

pub(crate) mod peers;
pub(crate) mod reconnecting;
