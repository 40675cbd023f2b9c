//! Tests with real servers: Redis, Sentinel, Cluster and proxies.
#![cfg(unix)] // The support library pauses and ends processes with signals.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

mod combined;
mod guide;
mod http;
mod inspect;
mod jobs;
mod lock;
#[path = "../scenarios/mod.rs"]
mod scenarios;
mod store;
mod stored_format;
mod support;
mod telemetry;
