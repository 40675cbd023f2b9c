//! Delays new work after a restart or failover.
//!
//! | module | purpose |
//! |---|---|
//! | `replacement` | the signs of a failover, and the start delay |
//! | `first_attempt` | checks for a missed sign before a new connection grants its first lock |

pub(crate) mod replacement;
pub(crate) mod first_attempt;
