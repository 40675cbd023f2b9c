//! Ways to ask for a lock.
//!
//! | module | purpose |
//! |---|---|
//! | `http` | an HTTP client |
//! | `raw_http` | HTTP clients that disconnect |
//! | `service` | calls of a tower service, without a network |
//! | `lockers` | lockers on the real clock |
//! | `guards` | ways to hold locks during a test |
//! | `instances` | lockers that stand for several processes |
//! | `attempts` | calls of a store, without a locker |
//! | `running` | background tasks and load |

pub mod http;
pub mod raw_http;
pub mod service;
pub mod lockers;
pub mod guards;
pub mod instances;
pub mod attempts;
pub mod running;
