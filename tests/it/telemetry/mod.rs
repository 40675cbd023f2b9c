//! Metrics, spans and log events.

mod buckets;
mod metrics;
mod traces;
