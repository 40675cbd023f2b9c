//! The tests that `tests/run.sh portable-clock` repeats with the clock of systems other than Linux.
//! They have a program of their own, so that the step does not compile all other tests again.
#![cfg(unix)] // The support library pauses and ends processes with signals.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

#[path = "servers/store/over_tcp.rs"]
mod over_tcp;
#[path = "memory/lock/engine/background/runtimes.rs"]
mod runtimes;
#[path = "servers/lock/engine/background/runtimes.rs"]
mod runtimes_on_redis;
