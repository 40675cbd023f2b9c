//! The order in which waiting requests get a lock.

mod across_processes;
mod fairness;
mod overload;
mod pause_for_rivals;
mod slow_process;
mod stall;
mod time_of_arrival;
mod under_faults;
mod without_queue;
