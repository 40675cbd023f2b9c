//! The old master after a failover: an outdated replica that keeps its connections. New ones lead
//! to its successor.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::store::custom::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Fence, Owned, Ownership, Renewal, Unanswered,
};
use tower_redis_lock::store::{LockStore, OwnerToken, Release, StoreError, StoreErrorKind};
use tower_redis_lock::{LockSettings, Locker, RedisStore};

const LIMIT: Duration = Duration::from_secs(5);

struct Servers {
    old: RedisServer,
    new: RedisServer,
    proxy: Proxy,
}

impl Servers {
    async fn start() -> Self {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        let proxy = Proxy::to(old.addr()).await;
        Self { old, new, proxy }
    }

    /// The replica never gets the data of its master.
    async fn fail_over(&self) {
        self.proxy.repoint(self.new.addr());
        let () = self.old.command(&["REPLICAOF", "127.0.0.1", "1"]).await;
    }
}

/// Sends each command on a connection to the old master, which has `outdated` as the value of the key. Only the new master can give the expected answer.
async fn check_refused(outdated: Option<&str>, serves_outdated_data: bool) {
    let servers = Servers::start().await;
    if let Some(value) = outdated {
        let () = servers.old.command(&["SET", "k", value]).await;
    }
    servers.old.config_set("replica-serve-stale-data", if serves_outdated_data { "yes" } else { "no" }).await;
    let (key, token, unanswered) = (key("k"), OwnerToken::stored("ours").unwrap(), Unanswered::new());
    let owned = Owned::new(&key, &token, LIMIT);
    let mut stores = Vec::new();
    for _ in 0..7 {
        let store = RedisStore::new(&servers.proxy.url()).unwrap();
        let watch = store.open_watch(ChangeSink::new(drop)).await.unwrap().unwrap();
        store.release(owned).await.unwrap();
        watch.look(owned).await.unwrap();
        stores.push((store, watch));
    }
    servers.fail_over().await;
    let () = servers.new.command(&["SET", "k", token.as_str()]).await;
    let attempt = Attempt::new(&key, &token, secs(60), LIMIT, &unanswered).next();
    for (operation, (store, watch)) in stores.iter().enumerate() {
        let send = async || {
            Ok(match operation {
                0 => watch.look(owned).await? == Ownership::Ours,
                1 => store.renew(owned, secs(60)).await? == Renewal::Renewed,
                2 => store.acquire(attempt).await? == Acquire::Acquired,
                3 => store.acquire_place(attempt).await? == AcquirePlace::Acquired(key.clone()),
                4 => matches!(store.fence(owned).await?, Fence::Minted(_)),
                5 => store.hand_over(owned, &token, secs(60)).await? == Release::Released,
                _ => store.release(owned).await? == Release::Released,
            })
        };
        assert!(
            send().await.unwrap_or_else(|error: StoreError| panic!("{error}")),
            "operation {operation}, {outdated:?}"
        );
    }
}

#[tokio::test]
async fn lock_reply_from_a_stale_replica_is_ignored_and_commands_go_to_the_master() {
    for outdated in [None, Some("rival"), Some("ours")] {
        check_refused(outdated, true).await;
    }
    check_refused(None, false).await;
}

#[tokio::test]
async fn lock_is_renewed_and_released_even_if_some_connections_reach_a_stale_replica() {
    let servers = Servers::start().await;
    let settings =
        LockSettings::builder().ttl(secs(6)).command_timeout(secs(2)).max_wait(secs(20)).build().unwrap();
    let store = RedisStore::new(&servers.proxy.url()).unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    // Opens all connections.
    let earlier = locker.acquire_unsupervised(&key("earlier")).await.unwrap();
    drop(locker.acquire_unsupervised(&key("dropped")).await.unwrap());
    eventually("a renewal", secs(10), async || servers.old.calls().await.contains_key("pexpire")).await;
    servers.fail_over().await;

    let kept = locker.acquire_unsupervised(&key("kept")).await.unwrap();
    // This lock does not expire during the test, so only its release removes it.
    let lasting = locker.with_settings(
        LockSettings::builder().ttl(secs(300)).command_timeout(secs(2)).max_wait(secs(20)).build().unwrap(),
    );
    drop(lasting.acquire_unsupervised(&key("dropped")).await.unwrap());
    servers.new.until_no_key("dropped", secs(10)).await;
    tokio::time::sleep(secs(7)).await;
    assert_eq!(kept.held().lost_reason(), None);
    kept.release().await.unwrap();
    assert!(!earlier.held().is_held(), "the new master does not have it");
}

#[tokio::test]
async fn redis_out_of_memory_still_reports_a_lock_held_by_another_process() {
    let server = RedisServer::start().await;
    let store = RedisStore::new(&server.url()).unwrap();
    let watch = store.open_watch(ChangeSink::new(drop)).await.unwrap().unwrap();
    let () = server.command(&["SET", "k", "rival"]).await;
    server.config_set("maxmemory", "1000").await;
    let (free, key, token, unanswered) = (key("free"), key("k"), OwnerToken::random(), Unanswered::new());
    let first = |key| Attempt::new(key, &token, secs(60), LIMIT, &unanswered);
    for attempt in [first(&key), first(&key).next()] {
        let acquired = store.acquire(attempt).await.unwrap();
        assert!(matches!(&acquired, Acquire::Held(_)), "attempt {}: {acquired:?}", attempt.number);
        let place = store.acquire_place(attempt).await.unwrap();
        assert!(matches!(&place, AcquirePlace::Full(_)), "attempt {}: {place:?}", attempt.number);
    }
    for attempt in [first(&free), first(&free).next()] {
        assert_eq!(store.acquire(attempt).await.unwrap_err().kind(), StoreErrorKind::OutOfMemory);
        assert_eq!(store.acquire_place(attempt).await.unwrap_err().kind(), StoreErrorKind::OutOfMemory);
    }
    let owned = Owned::new(&key, &token, LIMIT);
    assert_eq!(watch.look(owned).await.unwrap(), Ownership::Other);
    assert_eq!(store.renew(owned, secs(60)).await.unwrap(), Renewal::NotOwned);
    assert_eq!(store.fence(owned).await.unwrap(), Fence::NotOwned);
    assert_eq!(store.hand_over(owned, &token, secs(60)).await.unwrap(), Release::NotOwned);
    assert_eq!(store.release(owned).await.unwrap(), Release::NotOwned);
}
