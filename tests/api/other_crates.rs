//! The public types of other crates keep their major versions. This package names each version itself.

use crate::*;

const _: fn(&::redis::Client) -> RedisStore = RedisStore::from_client;
const _: fn(::bb8_redis::bb8::Pool<::bb8_redis::RedisConnectionManager>) -> RedisStore =
    RedisStore::from_pool;
const _: fn(tower_redis_lock::metrics::Key) -> ::metrics::Key = |key| key;
#[cfg(feature = "prometheus")]
const _: fn(::metrics_exporter_prometheus::PrometheusBuilder) -> PrometheusBuilder = |builder| builder;
