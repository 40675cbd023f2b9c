//! The locks that are compared.
//!
//! | module | purpose |
//! |---|---|
//! | `peers` | this crate, other crates, and a hand-written lock |
//! | `builds` | this crate at other commits |
//! | `reconnecting` | middlewares around the other locks that survive a failover |

pub(crate) mod peers;
pub(crate) mod builds;
pub(crate) mod reconnecting;
