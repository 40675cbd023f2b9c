//! Injects faults into connections and clocks.
//!
//! | module | purpose |
//! |---|---|
//! | `proxy` | a TCP proxy that delays, drops and redirects |
//! | `front` | a Redis proxy that refuses or rewrites commands |
//! | `tunnel` | a port that adds TLS or latency |
//! | `endpoint` | one address for a changing server, with slow handshakes |
//! | `resp` | splits the Redis protocol into frames |
//! | `wall_clock` | sets the clock of a process |

pub mod proxy;
pub mod front;
pub mod tunnel;
pub mod endpoint;
pub mod resp;
#[cfg(target_os = "linux")]
pub mod wall_clock;
