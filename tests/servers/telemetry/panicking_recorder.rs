//! If a metrics recorder panics, only the current request fails, and its lock is released.

use test_support::redis_server::RedisServer;
use tower_redis_lock::RedisStore;

use crate::scenarios::panicking_recorder::check_lock_is_released;

#[tokio::test]
async fn lock_in_redis_is_released_even_if_any_metrics_recorder_call_panics() {
    let redis = RedisServer::start().await;
    let new_store = || RedisStore::new(&redis.url()).unwrap();
    check_lock_is_released(new_store, async |_| redis.pttl("k").await == -2).await;
}
