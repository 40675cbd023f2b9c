//! A release in a stall cannot answer `NOSCRIPT`, so it must not depend on what Redis has cached.

use test_support::doubles::key;
use test_support::eventually::secs;
use test_support::instances::take_turn;
use test_support::lockers::{builder_on, tolerant};
use test_support::redis_server::RedisServer;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::store::custom::Owned;
use tower_redis_lock::{LockStore, RedisStore};

#[tokio::test]
async fn each_script_that_frees_a_lock_is_sent_as_source_once_after_each_start_of_redis() {
    let mut redis = RedisServer::start().await;
    let store = RedisStore::new(&redis.url()).unwrap();
    let locker = builder_on(store.clone(), "p:", tolerant()).build().unwrap();
    let (plain, handed_over, token) = (key("plain"), key("handed over"), OwnerToken::random());
    for _ in 0..2 {
        let monitor = redis.monitor().await;
        for _ in 0..2 {
            take_turn(&locker, &key("queued")).await;
            store.release(Owned::new(&plain, &token, secs(60))).await.unwrap();
            store.hand_over(Owned::new(&handed_over, &token, secs(60)), &token, secs(60)).await.unwrap();
        }
        monitor.catch_up(&redis).await;
        // The script that acquires a lock does not name its queue, because the key is free.
        for name in ["p:queue:{p:queued}", "plain", "handed over"] {
            let commands = monitor.naming(name).into_iter().map(|command| command.words[0].clone());
            let scripts: Vec<_> = commands.filter(|name| name.starts_with("EVAL")).collect();
            assert_eq!(scripts, ["EVAL", "EVALSHA"], "{name}");
        }
        redis.restart().await;
    }
}
