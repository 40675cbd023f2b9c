//! Real servers and proxies, started for one test.
//!
//! | module | purpose |
//! |---|---|
//! | `redis_server` | one Redis server that can be paused, killed and restarted |
//! | `sentinels` | a master with replicas and sentinels |
//! | `cluster` | a Redis Cluster |
//! | `twemproxy` | twemproxy in front of Redis |
//! | `nginx` | nginx in front of a service |
//! | `redis_monitor` | records the commands that a server receives |
//! | `tls` | certificates |

pub mod redis_server;
pub mod sentinels;
pub mod cluster;
pub mod twemproxy;
pub mod nginx;
pub mod redis_monitor;
pub mod tls;
