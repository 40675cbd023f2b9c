//! "Passing a key on" in the documentation of `LockKey`.

use test_support::doubles::UnlessBusy;
use test_support::eventually::ms;
use test_support::lockers::{redis_locker, tolerant};
use test_support::redis_server::RedisServer;
use tower_redis_lock::{LockKey, Locker, lock_key};

fn instance(redis: &RedisServer, prefix: &str) -> Locker {
    redis_locker(&redis.url(), prefix, tolerant().max_wait(ms(0)))
}

/// Whether another instance runs its work under `key`, instead of finding the lock busy.
async fn runs(redis: &RedisServer, key: &LockKey) -> bool {
    instance(redis, "shop:prod:")
        .no_wait()
        .with_lock_scoped(key, async |_| ())
        .await
        .unless_busy()
        .unwrap()
        .is_some()
}

#[tokio::test]
async fn text_with_the_prefix_locks_a_key_with_a_doubled_prefix() {
    let redis = RedisServer::start().await;
    let locker = instance(&redis, "shop:prod:");
    let _guard = locker.acquire_unsupervised(&lock_key!("order", 42).unwrap()).await.unwrap();
    for from_text in [LockKey::without_escaping, LockKey::exact] {
        assert!(!runs(&redis, &from_text("order:42").unwrap()).await);
        let key = from_text("shop:prod:order:42").unwrap();
        let doubled = locker.with_lock_scoped(&key, |_| redis.get("shop:prod:shop:prod:order:42"));
        assert!(doubled.await.unwrap().is_some());
    }
}

#[tokio::test]
async fn held_key_contains_the_prefix_and_names_its_lock_only_for_the_same_prefix() {
    let (redis, built) = (RedisServer::start().await, lock_key!("order", 42).unwrap());
    let guard = instance(&redis, "shop:prod:").acquire_unsupervised(&built).await.unwrap();
    let held = guard.held().key();
    assert_eq!(held.as_bytes(), b"shop:prod:order:42");
    assert_ne!(*held, built);
    assert!(!runs(&redis, held).await);
    let _other = instance(&redis, "shop:test:").acquire_unsupervised(held).await.unwrap();
    assert!(redis.get("shop:test:shop:prod:order:42").await.is_some());
}

#[tokio::test]
async fn key_built_from_the_id_is_always_busy_but_one_rebuilt_from_text_is_not() {
    let (redis, long) = (RedisServer::start().await, "x".repeat(300));
    let cases =
        [("42", false, false), ("müller", true, false), ("o'brien", true, false), (&long, true, true)];
    for (id, runs_by_display, runs_by_bytes) in cases {
        let key = lock_key!("customer", id).unwrap();
        let _guard = instance(&redis, "shop:prod:").acquire_unsupervised(&key).await.unwrap();
        assert!(!runs(&redis, &lock_key!("customer", id).unwrap()).await, "{id}");
        assert_eq!(
            runs(&redis, &LockKey::without_escaping(key.to_string()).unwrap()).await,
            runs_by_display,
            "{id}"
        );
        assert_eq!(
            runs(&redis, &LockKey::without_escaping(key.as_bytes()).unwrap()).await,
            runs_by_bytes,
            "{id}"
        );
    }
}

#[tokio::test]
async fn key_rebuilt_from_text_has_lost_its_limit() {
    let redis = RedisServer::start().await;
    let limited = lock_key!("exports", 7).unwrap().at_most(2.try_into().unwrap());
    let _guard = instance(&redis, "shop:prod:").acquire_unsupervised(&limited).await.unwrap();
    assert!(!runs(&redis, &LockKey::without_escaping(limited.as_bytes()).unwrap()).await);
    assert!(runs(&redis, &limited).await);
}
