//! Requests that wait for a lock.

mod dropped_waiters;
mod order;
