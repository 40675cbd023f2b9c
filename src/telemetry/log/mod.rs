//! The log lines about locks.
//!
//! | module | purpose |
//! |---|---|
//! | `events` | the text, level and rate of each line |
//! | `lock_log` | writes a line with its fields |
//! | `key_display` | how a key appears in logs and spans |
//! | `throttle` | limits the rate of lines |

pub(crate) mod events;
pub(crate) mod lock_log;
pub(crate) mod key_display;
pub(crate) mod throttle;
