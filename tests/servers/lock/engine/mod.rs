//! Tokens and leases, without any work under them.

mod background;
mod claim;
mod lease;
mod outage;
mod refusals;
mod table;
