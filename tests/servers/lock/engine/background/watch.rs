//! Watched keys: losses are noticed and waiters wake immediately. Without a watch, both take
//! longer.

use test_support::doubles::key;
use test_support::eventually::{ms, secs, within};
use test_support::lockers::{tolerant, tolerant_locker};
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{Locker, RedisStore};

/// Redis then reports a key for each other one that is read.
#[tokio::test]
async fn overflowing_the_redis_tracking_table_causes_no_flood_of_reads() {
    let redis = RedisServer::start_with(&["--tracking-table-max-keys", "20"]).await;
    let locker = tolerant_locker(&redis.url(), "");
    let mut guards = Vec::new();
    for index in 0..100 {
        guards.push(locker.acquire_unsupervised(&key(&format!("k{index}"))).await.unwrap());
    }
    sleep(secs(1)).await;
    let looks = async || redis.calls().await.get("evalsha").copied().unwrap_or_default();
    let (start, before) = (std::time::Instant::now(), looks().await);
    sleep(secs(2)).await;
    let rate = (looks().await - before) as f64 / start.elapsed().as_secs_f64();
    assert!(rate < 500.0, "{rate} reads a second");
}

#[tokio::test]
async fn deleted_lock_is_noticed_soon_after_a_temporary_authentication_failure() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all"]).await;
    let store = RedisStore::new(&redis.url().replace("//", "//shop:secret@")).unwrap();
    let settings = tolerant().ttl(secs(600)).build().unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(500)).await;
    let () = redis.command(&["ACL", "SETUSER", "shop", "resetpass", ">other"]).await;
    let _: i64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    sleep(ms(500)).await;
    let () = redis.command(&["ACL", "SETUSER", "shop", ">secret"]).await;
    let () = redis.command(&["DEL", "k"]).await;
    // The first renewal is after 80 s at the earliest, and a forbidden watch is retried after 30 s.
    within("the loss", secs(15), guard.held().lost()).await;
}
