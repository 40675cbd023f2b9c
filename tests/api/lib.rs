//! Uses every public item of commits e6190f8, 7b3d18b, ee4acef, 774e89d and b405415, and of versions
//! 0.1.5 to 0.1.7: paths, signatures, variants, fields, trait implementations and metric names, each
//! with no more features than it needed then.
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
mod drain_and_certificates;
mod inspection;
mod key_functions;
mod layer;
mod leaders_and_checks;
mod limits_and_accessors;
mod locks;
mod metric_names;
mod monitor_and_recorders;
mod other_crates;
mod schedules_and_serving;
mod shared_requests;
mod stores;
mod tenants_and_tries;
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
