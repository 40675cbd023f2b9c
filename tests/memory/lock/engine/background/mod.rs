//! The background thread or task.

mod forks;
mod runtimes;
mod watch;
