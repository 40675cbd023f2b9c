//! Uses every public item of each release: paths, signatures, variants, fields, trait implementations
//! and metric names, each with no more features than it needed then. A module such as `v0_1_5` has
//! what that version added, and the modules that are named after a topic have version 0.1.0.
//!
//! Nothing here runs. If it no longer compiles, some program of a user does not either: change the
//! crate, not this package. `./tests/run.sh api` compiles it with each feature.

#![allow(dead_code, unused_imports, clippy::all, reason = "the code only has to compile")]

use std::any::Any;
use std::borrow::Cow;
use std::convert::Infallible;
use std::fmt::{Debug, Display};
use std::future::Ready;
use std::hash::Hash;
use std::num::NonZeroU8;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

#[cfg(feature = "axum")]
use axum::{extract::FromRequestParts, extract::OptionalFromRequestParts, response::IntoResponse};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, request::Parts};
use http_body::Body;
use http_body_util::Full;
use tower::{BoxError, Layer, Service};
#[cfg(feature = "tls-rustls")]
use tower_redis_lock::bb8_redis::redis::TlsCertificates;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8::Pool, redis::Client};
#[cfg(feature = "store-contract")]
use tower_redis_lock::store::contract;
#[cfg(feature = "prometheus")]
use tower_redis_lock::telemetry::prometheus::{
    self,
    metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle},
};
use tower_redis_lock::{metrics as _, store::custom, telemetry::names, *};

macro_rules! implements {
    ($type:ty: $($traits:tt)+) => {
        const _: () = {
            const fn check<T: $($traits)+>() {}
            check::<$type>();
        };
    };
}

#[cfg(feature = "store-contract")]
mod clauses;
mod custom_store;
mod inspection;
mod key_functions;
mod layer;
mod leaders_and_checks;
mod locks;
mod metric_names;
mod other_crates;
mod stores;
mod v0_1_1;
mod v0_1_2;
mod v0_1_3;
mod v0_1_4;
mod v0_1_5;
mod v0_1_7;
mod values;

/// All traits that the compiler implements by itself.
trait Plain {}

impl<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe> Plain for T {}

fn send<F: Send>(future: F) -> F {
    future
}

fn any<T>() -> T {
    unreachable!("this package never runs")
}
