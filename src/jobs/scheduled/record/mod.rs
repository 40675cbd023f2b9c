//! A job's persistent record: the last successful tick, and how many times the latest tick was
//! tried.
//!
//! | module | purpose |
//! |---|---|
//! | `format` | the record's fields and their serialization |
//! | `cas` | reads the record, and replaces it by compare-and-swap |
//! | `reconcile` | corrects the record using local state and the per-tick locks (marks) |
//! | `tries` | until when a tick may be tried |

pub(super) mod format;
pub(super) mod cas;
pub(super) mod reconcile;
mod tries;
