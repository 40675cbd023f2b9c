//! "If you already have a Redis client" in `guide/redis.md`.

use test_support::lockers::tolerant;
use test_support::redis_server::RedisServer;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{Locker, RedisStore, lock_key};

#[tokio::test]
async fn locking_succeeds_while_the_applications_redis_connection_pool_is_exhausted()
-> Result<(), tower::BoxError> {
    let redis = RedisServer::start().await;
    let url = &*redis.url();
    test_support::recipe!("guide/redis.md", "bb8::Pool");

    let _all_ten = futures_util::future::try_join_all((0..10).map(|_| pool.get())).await?;
    let from_pool = Locker::new(RedisStore::from_pool(pool.clone()), "shop:prod:")?;
    let key = lock_key!("order", 42)?;
    for locker in [locker, from_pool] {
        let locker = locker.with_settings(tolerant().build()?);
        assert!(locker.with_lock_scoped(&key, |_held| redis.get("shop:prod:order:42")).await?.is_some());
    }
    Ok(())
}
