//! Metrics, spans and log events.

mod losses;
mod panicking_recorder;
mod quiet_service;
