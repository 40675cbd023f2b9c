//! Restarts and failovers, and the delay of new work after them.
//!
//! | module | purpose |
//! |---|---|
//! | `delay` | each sign of a failover delays new work |
//! | `delay_without_sign` | so does a grant that comes before any sign |
//! | `new_process` | so does the uptime, for a process that never knew the old server |
//! | `long_holders` | a process whose only handler runs for long |
//! | `stopped_holders` | a holder that does not run during the restart |
//! | `slow_master` | a new master that needs long for a handshake |
//! | `handshake_rate` | how many handshakes an instance starts while it looks for a new master |
//! | `silent_master` | the setup of those two |
//! | `seeds` | a process that knows a cluster only from its URL |
//! | `evidence` | weak or misleading signs |
//! | `replaced` | held locks on a server that was replaced |
//! | `demoted` | a master that has become a replica |

mod delay;
mod delay_without_sign;
mod new_process;
mod long_holders;
mod stopped_holders;
mod slow_master;
mod handshake_rate;
mod silent_master;
mod seeds;
mod evidence;
mod replaced;
mod demoted;
