//! Servers, processes, network faults and doubles, for all tests and for the benchmark.
//!
//! Each server and process is stopped when its value is dropped. If a program is missing, the test
//! fails and names the package to install. The tests of this library are in the `support` folders
//! of the test programs.
#![cfg(unix)] // Processes are paused and ended with signals.
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]
#![allow(clippy::new_without_default, clippy::len_without_is_empty, reason = "tests do not need them")]

pub mod attempts;
pub mod cluster;
pub mod doubles;
pub mod environment;
pub mod eventually;
pub mod examples;
#[cfg(target_os = "linux")]
pub mod footprint;
pub mod front;
pub mod guide;
pub mod history;
pub mod http;
pub mod instances;
pub mod lockers;
pub mod log_lines;
pub mod metrics_text;
pub mod nginx;
pub mod orders_process;
pub mod process;
pub mod proxy;
pub mod raw_http;
pub mod redis_monitor;
pub mod redis_server;
pub mod resp;
pub mod rounds;
pub mod running;
pub mod sentinels;
pub mod service;
pub mod settled;
pub mod tls;
pub mod tunnel;
pub mod twemproxy;
#[cfg(target_os = "linux")]
pub mod wall_clock;
