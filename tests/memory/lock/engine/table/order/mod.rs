//! The order in which waiting requests get a lock.

mod fairness;
mod in_one_process;
mod time_of_arrival;
