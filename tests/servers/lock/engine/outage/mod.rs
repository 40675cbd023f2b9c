//! Outages of the store.

mod detection;
mod recovery;
