//! Tests that need no server and no example. Most use paused time and a store in memory.
#![cfg(unix)] // The support library pauses and ends processes with signals.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

mod combined;
mod compiler;
mod documents;
mod http;
mod inspect;
mod jobs;
mod key;
mod lock;
#[path = "../scenarios/mod.rs"]
mod scenarios;
mod stated_limits;
mod store;
mod support;
mod telemetry;
mod tidy;
mod upgrade;
