//! Faults of Redis or of the caller cause no false "busy", no false outage and no leftover lock.

mod migrating_slot;
mod own_attempts;
mod silence;
