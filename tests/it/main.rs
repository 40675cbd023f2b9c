//! The integration tests: one binary, whose modules mirror `src/`.
#![cfg(unix)] // They pause and end processes with signals.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

mod combined;
mod doubles;
mod examples;
mod http;
mod inspect;
mod lock;
mod orders;
mod store;
mod stored_format;
mod support;
mod telemetry;
mod tidy;
