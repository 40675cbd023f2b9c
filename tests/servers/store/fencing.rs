//! Fencing tokens of the Redis store: they grow although their counters are kept for a short time only.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::instances::instance;
use test_support::redis_server::RedisServer;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::store::custom::{Attempt, Fence, LockStore, Owned, Unanswered};
use tower_redis_lock::{LockKey, RedisStore};

const LIMIT: Duration = Duration::from_secs(5);

/// Acquires the lock, gets a fencing token and releases the lock.
async fn next_number(store: &RedisStore, key: &LockKey) -> u64 {
    let (token, unanswered) = (OwnerToken::random(), Unanswered::new());
    let owned = Owned::new(key, &token, LIMIT);
    store.acquire(Attempt::new(key, &token, secs(60), LIMIT, &unanswered)).await.unwrap();
    let number = store.fence(owned).await.unwrap();
    store.release(owned).await.unwrap();
    match number {
        Fence::Minted(number) => number,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn fencing_counter_expires_within_10_s_of_its_last_use() {
    let redis = RedisServer::start().await;
    let store = RedisStore::new(&redis.url()).unwrap();
    for id in 0..100 {
        next_number(&store, &key(&format!("order:{id}"))).await;
        let left = redis.pttl(&format!("fence:{{order:{id}}}")).await;
        assert!((0..=10_001).contains(&left), "the counter of order {id} has {left} ms left");
    }
}

/// After the clock of the server was set back, the last number is ahead of the time.
#[tokio::test]
async fn fencing_tokens_keep_increasing_after_the_redis_clock_is_set_back() {
    let redis = RedisServer::start().await;
    let store = RedisStore::new(&redis.url()).unwrap();
    let key = key("order:42");
    let first = next_number(&store, &key).await;
    for ahead in [secs(60), secs(3600), secs(90 * 24 * 3600)] {
        let last = first + u64::try_from(ahead.as_micros()).unwrap();
        let () = redis.command(&["SET", "fence:{order:42}", &last.to_string()]).await;
        assert_eq!(next_number(&store, &key).await, last + 1);
        assert_eq!(next_number(&store, &key).await, last + 2);
        let kept = redis.pttl("fence:{order:42}").await;
        assert!(
            kept > i64::try_from(ahead.as_millis()).unwrap(),
            "{kept} ms for a clock that is {ahead:?} behind"
        );
    }
}

#[tokio::test]
async fn fencing_tokens_keep_increasing_after_redis_restarts_without_data() {
    let mut redis = RedisServer::start().await;
    let store = RedisStore::new(&redis.url()).unwrap();
    let key = key("order:42");
    let first = next_number(&store, &key).await;
    redis.restart().await;
    assert!(next_number(&store, &key).await > first);
}

#[tokio::test]
async fn fencing_token_call_succeeds_after_a_redis_stall_longer_than_the_command_timeout() {
    let mut redis = RedisServer::start().await;
    let locker = instance(&redis.url());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    redis.pause().await;
    let stall = async {
        tokio::time::sleep(locker.settings().command_timeout() + ms(200)).await;
        redis.resume();
    };
    let (token, ()) = tokio::join!(guard.held().fencing_token(), stall);
    assert_eq!(token.unwrap(), guard.held().fencing_token().await.unwrap());
}
