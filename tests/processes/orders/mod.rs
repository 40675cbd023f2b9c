//! The `orders` example as a real process, on a real Redis, with faults between them.

mod acquire;
mod catalog;
mod chaos;
mod connections;
mod deployment;
mod failover;
mod index;
mod limit;
mod logs;
mod ownership;
mod promises;
mod redis_states;
mod refunds;
mod refusals;
mod release;
mod renewal;
mod several_keys;
#[cfg(target_os = "linux")]
mod slow_dns;
mod slow_start;
mod surroundings;
