//! Holders and forced releases on a real Redis, from another process.

use std::num::NonZeroU8;

use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::secs;
use test_support::lockers::{builder_on, redis_locker, tolerant};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::store::{OwnerToken, Release, StoreErrorKind};
use tower_redis_lock::telemetry::names::FORCED_RELEASES;
use tower_redis_lock::{KeeperMode, LockSettings, Locker, RedisStore};

/// An operator's program on the same Redis.
fn operator(redis: &RedisServer) -> Locker {
    let store = RedisStore::new(&redis.url()).unwrap();
    builder_on(store, "orders:", tolerant()).name("orders").keeper(KeeperMode::Task).build().unwrap()
}

fn forced(recorded: &Recorded, outcome: &str) -> f64 {
    recorded.sum(FORCED_RELEASES, &[("lock", "orders"), ("outcome", outcome)])
}

#[tokio::test]
async fn holder_query_on_redis_reports_whether_this_process_holds_the_lock() {
    let redis = RedisServer::start().await;
    let (here, there) = (operator(&redis), operator(&redis));
    let guard = here.acquire_unsupervised(&key("order:42")).await.unwrap();
    let [ours, theirs] =
        [&here, &there].map(|locker| async { locker.holder(&key("order:42")).await.unwrap().unwrap() });
    let (ours, theirs) = (ours.await, theirs.await);
    assert!(ours.is_in_this_process() && !theirs.is_in_this_process());
    assert_eq!(ours.token(), theirs.token());
    assert_eq!(ours.token(), Some(here.inspect().held()[0].token()));
    guard.release().await.unwrap();
}

#[tokio::test]
async fn foreign_value_in_a_lock_key_can_be_inspected_and_force_released() {
    let redis = RedisServer::start().await;
    let operator = operator(&redis);
    let look = async || operator.holder(&key("order:42")).await.map(|holder| holder.expect("held"));
    let () = redis.command(&["SET", "orders:order:42", "by hand"]).await;
    let holder = look().await.unwrap();
    assert_eq!((holder.token(), holder.remaining()), (OwnerToken::stored("by hand").as_ref(), None));
    let freed = operator.force_release(&key("order:42"), holder.token().unwrap()).await.unwrap();
    assert_eq!(freed, Release::Released);
    assert_eq!(redis.get("orders:order:42").await, None);

    for (length, is_token) in [(128, true), (129, false), (100_000, false)] {
        let value = "x".repeat(length);
        let () = redis.command(&["SET", "orders:order:42", &value, "PX", "60000"]).await;
        let holder = look().await.unwrap();
        assert_eq!(holder.token().map(OwnerToken::as_str), is_token.then_some(&*value));
        assert!(holder.remaining().is_some());
    }
    let () = redis.command(&["DEL", "orders:order:42"]).await;
    let _: i64 = redis.command(&["LPUSH", "orders:order:42", "a list"]).await;
    assert_eq!(look().await.unwrap_err().kind(), StoreErrorKind::WrongType);
}

/// A release without an answer is sent again. The second answer does not tell whether the first one has released the lock.
#[tokio::test]
async fn forced_release_retried_after_a_lost_reply_returns_the_correct_result() {
    let redis = RedisServer::start().await;
    let export = key("export").at_most(NonZeroU8::new(3).unwrap());
    let service = operator(&redis);
    let mut guards = Vec::new();
    for _ in 0..3 {
        guards.push(service.acquire_unsupervised(&export).await.unwrap());
    }
    let second = service.holder(guards[1].held().key()).await.unwrap().unwrap().token().unwrap().clone();
    for (token, expected, left) in
        [(OwnerToken::random(), Release::NotOwned, 3), (second, Release::Released, 2)]
    {
        let proxy = Proxy::to(redis.addr()).await;
        let operator =
            redis_locker(&proxy.url(), "orders:", LockSettings::builder().command_timeout(secs(3)));
        // So that of all scripts, only that of the release has to be sent in full.
        let () = redis.command(&["SCRIPT", "FLUSH"]).await;
        operator.holder(&export).await.unwrap();
        proxy.swallow_replies_to("EVAL", 1);
        let release = operator.force_release(&export, &token).await;
        assert!(proxy.has_swallowed_all());
        assert_eq!(release.unwrap(), expected);
        assert_eq!(redis.keys("orders:*").await.len(), left);
    }
}

#[tokio::test]
async fn forced_release_without_redis_fails_and_is_counted() {
    let (mut redis, recorded) = (RedisServer::start().await, Recorded::start());
    let operator = operator(&redis);
    redis.kill();
    let token = OwnerToken::random();
    let error = operator.force_release(&key("order:42"), &token).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect, "{error}");
    assert_eq!(forced(&recorded, "error"), 1.0);
    assert!(operator.holder(&key("order:42")).await.is_err());
}
