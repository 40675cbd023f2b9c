//! The lock engine without HTTP, with paused time where possible.

mod acquire;
mod acquire_all;
mod availability;
mod cancelled_acquisitions;
mod cancelled_waiters;
mod fairness;
mod holder;
mod leader;
mod limit;
mod order;
mod panicking_recorder;
mod queue;
mod release;
mod renewal;
mod run_once;
mod runtimes;
mod shutdown;
mod single_flight;
mod watching;
mod yielding;
