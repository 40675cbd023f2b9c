//! An acquisition that does not end with a guard leaves no lock.

mod late_attempts;
mod many_places;
mod revoke;
mod unseen_grants;
