//! Locks without HTTP.

mod engine;
mod locker;
pub(crate) mod work;
