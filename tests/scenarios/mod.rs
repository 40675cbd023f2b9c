//! Scenarios that run twice: in paused time in `memory`, and on Redis in `servers`.

pub(crate) mod all_places;
pub(crate) mod fairness;
pub(crate) mod panicking_recorder;
pub(crate) mod random;
pub(crate) mod refusals;
pub(crate) mod release_with_limit;
pub(crate) mod revoke;
pub(crate) mod time_of_arrival;
