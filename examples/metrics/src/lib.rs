//! The recipes of `guide/metrics.md` and of this folder's README, one in each module.

pub mod beside_axum_prometheus;
pub mod first_metrics;
pub mod open_telemetry;
pub mod own_builder;
pub mod prometheus_crate;
