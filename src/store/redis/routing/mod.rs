//! Chooses the server for each command: a single server, the master that sentinels report, or a
//! node of a cluster.

pub(super) mod router;
pub(super) mod sentinels;
mod ended;
pub(super) mod cluster;
mod slots;
pub(super) mod budget;
