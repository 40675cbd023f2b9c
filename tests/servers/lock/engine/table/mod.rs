//! Requests that wait for a lock.

mod cost_of_waiting;
mod order;
