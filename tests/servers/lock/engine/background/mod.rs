//! The background thread or task.

mod runtimes;
mod watch;
