//! Checks what `guide/migrating.md` says about rslock. Only this package depends on that crate.

use std::time::Duration;

use test_support::redis_server::RedisServer;
use tower_redis_lock::{AcquireError, LockKey, Locker, RedisStore};

#[tokio::test]
async fn rslock_and_this_crate_exclude_each_other() {
    let redis = RedisServer::start().await;
    let ours = Locker::new(RedisStore::new(&redis.url()).unwrap(), "shop:prod:").unwrap();
    let theirs = rslock::LockManager::new(vec![redis.url()]);
    let ttl = Duration::from_secs(30);
    let key = LockKey::from_parts(["order", "42"]).unwrap();

    let their_lock = theirs.lock("shop:prod:order:42", ttl).await.unwrap();
    assert!(matches!(ours.no_wait().acquire_unsupervised(&key).await, Err(AcquireError::Contended(_))));
    theirs.unlock(&their_lock).await;

    let our_lock = ours.no_wait().acquire_unsupervised(&key).await.unwrap();
    assert!(theirs.lock("shop:prod:order:42", ttl).await.is_err());
    our_lock.release().await.unwrap();
    assert!(theirs.lock("shop:prod:order:42", ttl).await.is_ok());
}
