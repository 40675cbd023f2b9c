//! Metrics, spans and log events.

mod panicking_recorder;
mod quiet_service;
