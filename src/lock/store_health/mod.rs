//! What the engine knows about its store.
//!
//! [`metered_store`] notes each answer, and [`availability`] decides from them whether the store is
//! down. The probe that ends an outage needs the background thread, so it is a part of the engine.

pub(super) mod availability;
pub(super) mod metered_store;
