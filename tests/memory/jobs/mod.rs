//! Scheduled jobs, leaders and cache fills.

mod leader;
mod run_once;
mod scheduled;
mod single_flight;
