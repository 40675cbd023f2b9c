//! `GET /catalog/{id}?work_ms=…`: an entry that is expensive to compute, from a cache of 10 s.
//! However many requests miss it, on however many instances, one of them computes it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::json;
use tower_redis_lock::redis::RedisResult;
use tower_redis_lock::{ConfigError, LockKey, Locker, Rejection, lock_key};

use crate::cache::Cache;
use crate::options::Options;

const LONGEST_FILL: Duration = Duration::from_mins(5);

pub(crate) fn router(locker: &Locker, options: &Options) -> Result<Router, ConfigError> {
    // If the filling process is killed, one request takes over when its lock has expired.
    let settings = locker.settings();
    let ttl = settings.ttl().min((6 * settings.command_timeout()).max(Duration::from_secs(3)));
    let max_wait = ttl + 2 * LONGEST_FILL; // replaces the short wait that the options choose for orders
    let settings = settings.to_builder().ttl(ttl).max_wait(max_wait).max_hold(LONGEST_FILL).build()?;
    let locker = locker.with_name("catalog").with_settings(settings);
    Ok(Router::new().route("/catalog/{id}", get(entry)).with_state((locker, Arc::new(Cache::new(options)))))
}

#[derive(Deserialize)]
struct Work {
    #[serde(default)]
    work_ms: u64,
}

async fn entry(
    State((locker, cache)): State<(Locker, Arc<Cache>)>,
    Path(id): Path<String>,
    Query(work): Query<Work>,
) -> Result<Response, Rejection> {
    let key = lock_key!("catalog", id)?;
    // The fill continues if this client gives up, so it owns what it uses.
    let fill = |_held| compute(Arc::clone(&cache), key.clone(), Duration::from_millis(work.work_ms));
    Ok(match locker.single_flight(&key, || cache.get(key.as_bytes()), fill).await? {
        Ok(filled_at_us) => Json(json!({ "filled_at_us": filled_at_us })).into_response(),
        Err(error) => {
            tracing::error!(error = error.to_string(), "cache failed");
            (StatusCode::SERVICE_UNAVAILABLE, "the cache cannot be used\n").into_response()
        }
    })
}

async fn compute(cache: Arc<Cache>, key: LockKey, work: Duration) -> RedisResult<u64> {
    tokio::time::sleep(work).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let filled_at_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
    cache.set(key.as_bytes(), filled_at_us).await?;
    Ok(filled_at_us)
}
