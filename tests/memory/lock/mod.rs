//! The lock engine without HTTP.

mod background;
mod claim;
mod hold;
pub(crate) mod work;
mod locker;
mod outage;
mod refusals;
mod table;
