//! The lock engine without HTTP.

mod background;
mod claim;
mod hold;
mod locker;
mod outage;
mod refusals;
mod table;
