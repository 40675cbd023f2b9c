//! What `{error}` and `?` make of the errors of a lock.

use std::collections::HashSet;
use std::error::Error;

use axum::response::IntoResponse;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{
    AcquireError, LockError, Locker, LostReason, Rejection, StoreError, StoreErrorKind, lock_key,
};

#[tokio::test]
async fn error_message_distinguishes_a_held_lock_from_a_store_outage() {
    let mut redis = RedisServer::start().await;
    let (locker, key) = (tolerant_locker(&redis.url(), "shop:"), lock_key!("order", 42).unwrap());
    redis.rival_takes("shop:order:42").await;
    let busy = locker.with_lock(&key, |_| async {}).await.unwrap_err();
    assert_eq!(busy.to_string(), "lock was not acquired: lock is already held");

    redis.kill();
    let outage = locker.with_lock(&key, |_| async {}).await.unwrap_err();
    let store: &StoreError = outage.source().unwrap().downcast_ref().unwrap();
    assert_eq!(store.kind(), StoreErrorKind::Connect);
    assert_eq!(outage.to_string(), "lock was not acquired: lock store cannot be used (connect)");
    check_names_each_cause_once(busy);
    check_names_each_cause_once(outage);
    check_names_each_cause_once(locker.check().await.unwrap_err());
}

/// Only the kind of a store error may appear twice.
fn check_names_each_cause_once(error: impl Error + Send + Sync + 'static) {
    let chain = format!("{:#}", anyhow::Error::new(error));
    let causes: Vec<_> = chain.split(':').map(str::trim).collect();
    assert_eq!(causes.iter().collect::<HashSet<_>>().len(), causes.len(), "{chain}");
}

#[test]
fn error_messages_include_the_cause_but_not_the_redis_address() {
    let store = StoreError::new(StoreErrorKind::Timeout, "no answer from 10.0.0.7");
    for (error, message) in [
        (LockError::from(store.clone()), "lock store did not confirm the command (timeout)"),
        (AcquireError::Store(store).into(), "lock was not acquired: lock store cannot be used (timeout)"),
        (LostReason::Deleted.into(), "lock was lost: lock was deleted"),
        (AcquireError::ShuttingDown.into(), "lock was not acquired: locker is shutting down"),
    ] {
        assert_eq!(error.to_string(), message);
        check_names_each_cause_once(error);
    }
}

#[tokio::test]
async fn failed_holder_query_in_a_handler_becomes_503_without_retry_after() {
    async fn is_locked(locker: &Locker) -> Result<String, Rejection> {
        Ok(locker.holder(&lock_key!("order", 42)?).await?.is_some().to_string())
    }

    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    assert_eq!(is_locked(&locker).await.unwrap(), "false");
    redis.kill();
    let response = is_locked(&locker).await.into_response();
    assert_eq!(response.status(), 503);
    assert_eq!(response.headers().get("retry-after"), None);
}
