//! The record of a job: its newest success, and the tries of its newest tick.
//!
//! | module | purpose |
//! |---|---|
//! | `format` | the fields, and their form in the store |
//! | `cas` | reads the record, and replaces it by compare-and-swap |
//! | `reconcile` | corrects the record with what this instance and the marks show |

pub(super) mod format;
pub(super) mod cas;
pub(super) mod reconcile;
