//! Metrics, spans and log events.

mod buckets;
mod calls;
mod install;
mod long_waits;
mod losses;
mod metrics;
mod nested_waits;
mod panicking_recorder;
mod panicking_subscriber;
mod traces;
mod outages;
