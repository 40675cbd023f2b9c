//! The instrumentation that the lock engine calls to update metrics and spans.
//!
//! | module | purpose |
//! |---|---|
//! | `acquisition` | one acquisition |
//! | `call` | one request or public call, as its caller experiences it |
//! | `hold` | one held lock |
//! | `job` | the runs and log lines of one job |
//! | `job_gauges` | the last-success and deadline gauges, shared by jobs with the same name |
//! | `lock` | one lock name |
//! | `store` | one store |
//! | `hot_keys` | the most contended keys |
//! | `lock_names` | the lock names of a locker, so that their series exist before the first request |
//! | `zero_series` | creates each series with the value zero |
//! | `process_wide` | the gauges that all lockers of the process share |

pub(crate) mod acquisition;
pub(crate) mod call;
pub(crate) mod hold;
pub(crate) mod job;
pub(crate) mod job_gauges;
pub(crate) mod lock;
pub(crate) mod store;
pub(crate) mod hot_keys;
pub(crate) mod lock_names;
pub(crate) mod zero_series;
pub(crate) mod process_wide;
