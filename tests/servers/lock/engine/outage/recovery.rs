//! During an outage of the store, acquisitions fail immediately. They succeed again when it has
//! ended.

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::instances::{take_turn, unless_store_failed};
use test_support::lockers::{tolerant, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockSettings, Locker, RedisStore};

fn is_outage<T>(result: &Result<T, AcquireError>) -> bool {
    matches!(result, Err(AcquireError::Store(error)) if error.is_outage())
}

#[tokio::test]
async fn locking_recovers_from_an_outage_if_the_acl_allows_only_lock_keys() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let rules = ["ACL", "SETUSER", "shop", "on", ">secret", "~shop:order:*", "~fence:*", "&*", "+@all"];
    let () = redis.command(&rules).await;
    let store = RedisStore::new(&format!("redis://shop:secret@{}/", proxy.addr())).unwrap();
    let settings = tolerant().max_wait(ms(0)).build().unwrap();
    let locker = Locker::builder(store, "shop:").settings(settings).build().unwrap();
    let key = key("order:42");
    locker.acquire_unsupervised(&key).await.unwrap().release().await.unwrap();
    proxy.refuse();
    proxy.close_all();
    eventually("the outage to be noticed", secs(30), async || {
        let result = locker.acquire_unsupervised(&key).await;
        sleep(ms(300)).await;
        is_outage(&result)
    })
    .await;
    sleep(secs(1)).await;
    proxy.accept_again();
    within("the store to be used again", secs(15), take_turn(&locker, &key)).await;
}

#[tokio::test]
async fn redis_out_of_memory_counts_as_an_outage_until_memory_is_available() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "");
    let _held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    redis.config_set("maxmemory", "1000").await;
    eventually("an outage", secs(10), async || {
        assert!(locker.try_guard(&key("held")).await.is_err());
        is_outage(&locker.try_guard(&key("free")).await)
    })
    .await;
    redis.config_set("maxmemory", "0").await;
    within("its end", secs(10), take_turn(&locker, &key("free"))).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn open_connections_keep_working_after_the_redis_password_changes() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let () = redis.command(&["ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all"]).await;
    let store = RedisStore::new(&format!("redis://shop:secret@{}/", proxy.addr())).unwrap();
    let settings =
        LockSettings::builder().ttl(secs(6)).command_timeout(secs(1)).max_wait(ms(0)).build().unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    sleep(ms(2500)).await; // until it was renewed

    let () = redis.command(&["ACL", "SETUSER", "shop", "resetpass", ">other"]).await;
    proxy.freeze();
    assert!(locker.acquire_unsupervised(&key("late")).await.is_err());
    proxy.unfreeze();
    let mut refused = 0;
    for number in 0..100 {
        sleep(ms(50)).await;
        refused += usize::from(
            unless_store_failed(locker.acquire_unsupervised(&key(&format!("k{number}"))).await).is_none(),
        );
    }
    assert!(refused < 10, "{refused} of 100 acquisitions were refused");
    assert_eq!(held.held().lost_reason(), None);
}

async fn check_used_although_no_new_clients_are_accepted(user: &str) {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all"]).await;
    let mut admin = redis.connection().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = LockSettings::builder().command_timeout(secs(1)).max_wait(ms(0)).build().unwrap();
    let store = RedisStore::new(&format!("redis://{user}{}/", proxy.addr())).unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();

    let () = redis::cmd("CONFIG").arg(&["SET", "maxclients", "1"]).query_async(&mut admin).await.unwrap();
    proxy.freeze();
    assert!(locker.acquire_unsupervised(&key("late")).await.is_err());
    proxy.unfreeze();
    sleep(ms(1500)).await; // the runbook promises recovery within a second
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn open_connection_is_used_after_a_pause_although_redis_accepts_no_new_clients() {
    for user in ["", "shop:secret@"] {
        check_used_although_no_new_clients_are_accepted(user).await;
    }
}
