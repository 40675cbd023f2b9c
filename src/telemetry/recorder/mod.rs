//! Access to the application's metrics recorder.
//!
//! | module | purpose |
//! |---|---|
//! | `versions` | finds the recorder of `metrics` 0.24 or 0.25 |
//! | `once` | runs a setup step once for each recorder |
//! | `series_key` | looks a series up |
//! | `cached_handle` | caches that lookup |

pub(crate) mod versions;
pub(crate) mod once;
pub(crate) mod series_key;
pub(crate) mod cached_handle;
