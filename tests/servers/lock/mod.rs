//! Locks without HTTP.

mod engine;
mod locker;
