//! Waiting for held locks.
//!
//! | module | purpose |
//! |---|---|
//! | `hot_key` | one key, on one instance and on eight |
//! | `instances` | one key on many instances |
//! | `arrivals` | the requests of that section |
//! | `crowd` | the cost of a turn while many instances wait |
//! | `busy` | busy keys while CPU time is short |
//! | `starvation` | refusals while clients in a loop keep one key busy |
//! | `several_keys` | calls with several keys, free or busy |
//! | `single_flight` | callers that wait for a cache fill |

pub(crate) mod hot_key;
pub(crate) mod instances;
pub(crate) mod arrivals;
pub(crate) mod crowd;
pub(crate) mod busy;
pub(crate) mod starvation;
pub(crate) mod several_keys;
pub(crate) mod single_flight;
