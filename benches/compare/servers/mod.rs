//! Redis and what stands in front of it.
//!
//! | module | purpose |
//! |---|---|
//! | `server` | one `redis-server` |
//! | `deployment` | replicas, sentinels and clusters |
//! | `haproxy` | HAProxy in front of a master and its replica |
//! | `network` | a proxy that adds latency |
//! | `monitor` | counts commands |
//! | `ports` | free ports |

pub(crate) mod server;
pub(crate) mod deployment;
pub(crate) mod haproxy;
pub(crate) mod network;
pub(crate) mod monitor;
pub(crate) mod ports;
