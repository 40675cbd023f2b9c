//! Restarts, failovers and lost locks.
//!
//! | module | purpose |
//! |---|---|
//! | `events` | the faults |
//! | `failover` | their effect on three processes |
//! | `witness` | one of those processes |
//! | `races` | failovers at random moments |
//! | `standby` | leaders and jobs with standbys |
//! | `frozen_master` | a cluster with one silent master |
//! | `losses` | how soon a holder notices a loss |

pub(crate) mod events;
pub(crate) mod failover;
pub(crate) mod witness;
pub(crate) mod races;
pub(crate) mod standby;
pub(crate) mod frozen_master;
pub(crate) mod losses;
