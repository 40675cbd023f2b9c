//! The locks that are compared.
//!
//! | module | purpose |
//! |---|---|
//! | `peers` | this crate, other crates, and a hand-written lock |
//! | `builds` | this crate at other commits |
//! | `reconnecting` | middlewares around the other locks that survive a failover |
//! | `instance` | a service with one of the locks, in a process of its own |

pub(crate) mod peers;
pub(crate) mod builds;
pub(crate) mod reconnecting;
pub(crate) mod instance;
