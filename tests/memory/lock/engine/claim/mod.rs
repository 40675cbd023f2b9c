//! An acquisition that does not end with a guard leaves no lock.

mod dropped_acquisitions;
mod late_attempts;
mod revoke;
mod unseen_grants;
