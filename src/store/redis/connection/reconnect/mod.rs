//! Replaces a connection that is closed or no longer answers.
//!
//! | module | purpose |
//! |---|---|
//! | `predecessor` | compares the new connection with the old one, to find a sign of a failover |
//! | `unresponsive` | probes the old connection, and closes it when it has answered |

pub(crate) mod predecessor;
pub(crate) mod unresponsive;
