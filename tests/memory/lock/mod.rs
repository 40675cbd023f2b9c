//! The lock engine without HTTP.

mod background;
mod claim;
pub(crate) mod hold;
mod locker;
mod outage;
mod refusals;
mod table;
