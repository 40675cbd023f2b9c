//! Writes commands and reads replies.
//!
//! | module | purpose |
//! |---|---|
//! | `pipe` | this crate's multiplexed connection |
//! | `redis_rs` | the connection of the `redis` crate, for pools and settings that only it can read |
//! | `reply_check` | checks that a reply fits its request |
//! | `reply_counter` | shows whether a connection has replied since some moment |
//! | `tracking` | forwards invalidation messages to the watch |
//! | `task` | spawns the tasks that drive connections |

pub(crate) mod pipe;
pub(crate) mod redis_rs;
pub(crate) mod reply_check;
pub(crate) mod reply_counter;
pub(crate) mod tracking;
pub(crate) mod task;
