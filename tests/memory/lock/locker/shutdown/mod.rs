//! Shutdown and drain.

mod additional_locks;
mod immediate;
mod report;
