//! The lock engine without HTTP, with paused time where possible.

mod acquire;
mod acquire_all;
mod availability;
mod cancelled_acquisitions;
mod cancelled_waiters;
mod deployment;
mod drain;
mod fairness;
mod fills;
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
mod service_code;
mod several_limits;
mod shutdown;
mod single_flight;
mod watching;
mod yielding;
