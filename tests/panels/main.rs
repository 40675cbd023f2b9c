//! Compares the dashboards, rules and alerts with what clients see. Needs `promtool`.
//!
//! Each test sends requests to the crate in paused time, and scrapes the real exporter. `promtool`
//! then evaluates the files in `dashboards/` on those scrapes. The expected values come only from
//! the results that the clients got, never from a metric.
#![cfg(unix)] // The support library pauses and ends processes with signals.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

mod clients;
mod comparison;
mod promtool;
mod simulation;

mod direct_calls;
mod hangs;
mod instances;
mod jobs;
mod layers;
mod long_waits;
