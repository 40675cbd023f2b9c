//! Servers on which a lock can have two holders. With `replica-read-only no`, a replica grants locks
//! that its master does not know. A full server that evicts forgets its locks.

use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs, within};
use test_support::instances::acquire_when_available;
use test_support::lockers::tolerant_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use tower_redis_lock::RedisStore;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::store::{LockStore, StoreErrorKind};

use super::lock_once;
use super::setups::haproxy;

async fn writable() -> RedisServer {
    RedisServer::start_with(&["--replica-read-only", "no"]).await
}

/// As after `FAILOVER`, the server keeps its connections.
async fn demote(server: &RedisServer) {
    let () = server.command(&["REPLICAOF", "127.0.0.1", "1"]).await;
}

#[tokio::test]
async fn writable_replica_named_by_sentinel_is_refused_until_it_is_promoted() {
    let server = writable().await;
    // Alone, it cannot reach its quorum, and keeps naming the server.
    let sentinel = Sentinel::start(server.addr(), &[]).await;
    let url = format!("redis+sentinel://{}/m", sentinel.addr());
    let connected = RedisStore::new(&url).unwrap();
    connected.check(Check::new(b"p:")).await.unwrap();
    demote(&server).await;

    let report = RedisStore::new(&url).unwrap().diagnose("p:").await;
    assert_eq!(report.error().map(|error| error.kind()), Some(StoreErrorKind::ReadOnly), "{report}");
    eventually("open connections to be left", secs(15), async || {
        // A release that is refused leaves its key.
        let key = key(&fastrand::u64(..).to_string());
        lock_once(&connected, &key).await.is_err_and(|error| error.kind() == StoreErrorKind::ReadOnly)
    })
    .await;

    let () = server.command(&["REPLICAOF", "NO", "ONE"]).await;
    eventually("a lock", secs(15), async || lock_once(&connected, &key("k")).await.is_ok()).await;
}

#[tokio::test]
async fn direct_url_of_a_writable_replica_is_refused_unless_the_risk_is_accepted() {
    let (server, logged) = (writable().await, Logged::start());
    server.command::<()>(&["ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info"]).await;
    let (balancer, _haproxy) = haproxy(&format!("server redis {}", server.addr())).await;
    let urls =
        [server.url(), format!("redis://blind:secret@{}", server.addr()), format!("redis://{balancer}")];
    let stores = urls.map(|url| RedisStore::new(&url).unwrap());
    let check_all_pass = async || {
        for store in &stores {
            store.check(Check::new(b"p:")).await.unwrap();
        }
    };
    check_all_pass().await;
    assert_eq!(logged.lines_with("replica"), [""; 0]);

    demote(&server).await;
    for store in &stores {
        let error = store.clone().allow_eviction().check(Check::new(b"p:")).await.unwrap_err();
        assert!(error.allows_two_holders(), "{error}");
        let error = error.to_string();
        assert!(
            error.contains("replica-read-only yes") && error.contains("allow_writable_replica"),
            "{error}"
        );
        store.clone().allow_writable_replica().check(Check::new(b"p:")).await.unwrap();
    }
    let lines = logged.lines_with("replica");
    assert!(lines.len() == stores.len() && lines.iter().all(|line| line.contains("WARN")), "{lines:?}");

    let () = server.command(&["REPLICAOF", "NO", "ONE"]).await;
    check_all_pass().await;
}

#[tokio::test]
async fn check_fails_only_for_an_evicting_policy_with_a_memory_limit_that_the_server_reveals() {
    let server = RedisServer::start().await;
    server.command::<()>(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all"]).await;
    server.command::<()>(&["ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info"]).await;
    let (balancer, _haproxy) = haproxy(&format!("server redis {}", server.addr())).await;
    let store_of = |user: &str| RedisStore::new(&format!("redis://{user}:secret@{}", server.addr())).unwrap();
    let pool = bb8::Pool::builder().build_unchecked(RedisConnectionManager::new(server.url()).unwrap());
    let stores = [
        RedisStore::new(&format!("{}?protocol=resp3", server.url())).unwrap(),
        RedisStore::new(&format!("redis://{balancer}")).unwrap(),
        RedisStore::from_pool(pool),
        store_of("app"),
    ];
    for (policy, limit, evicts) in [
        ("noeviction", "1gb", false),
        ("allkeys-lru", "0", false),
        ("allkeys-lru", "1gb", true),
        ("volatile-ttl", "1gb", true),
    ] {
        server.config_set("maxmemory-policy", policy).await;
        server.config_set("maxmemory", limit).await;
        for store in &stores {
            let error = store
                .clone()
                .allow_writable_replica()
                .check(Check::new(b"p:"))
                .await
                .err()
                .map(|error| error.to_string());
            let names_both =
                |error: &str| error.contains("maxmemory-policy") && error.contains("allow_eviction");
            assert_eq!(
                error.as_deref().map(names_both),
                evicts.then_some(true),
                "{policy} {limit}: {error:?}"
            );
        }
    }
    store_of("app").allow_eviction().check(Check::new(b"p:")).await.unwrap();
    store_of("blind").check(Check::new(b"p:")).await.unwrap();
}

#[tokio::test]
async fn check_fails_if_any_master_of_a_cluster_evicts() {
    let cluster = Cluster::without_replicas().await;
    let stores = [cluster.url(), cluster.nodes[0].url()].map(|url| RedisStore::new(&url).unwrap());
    for node in &cluster.nodes {
        node.config_set("maxmemory", "1gb").await;
        for (policy, evicts) in [("allkeys-lru", true), ("noeviction", false)] {
            node.config_set("maxmemory-policy", policy).await;
            for store in &stores {
                let result = store.check(Check::new(b"p:")).await;
                assert_eq!(result.as_ref().is_err_and(|error| error.to_string().contains(policy)), evicts);
                assert_eq!(result.is_err(), evicts, "{result:?}");
            }
        }
    }
}

#[tokio::test]
async fn lock_holder_reconnects_to_the_new_master_after_its_server_is_demoted() {
    let (old, new) = tokio::join!(writable(), writable());
    let address = Proxy::to(old.addr()).await;
    let locker = tolerant_locker(&address.url(), "p:");
    let held = locker.acquire_unsupervised(&key("k")).await.unwrap();
    eventually("the watch", secs(15), async || {
        old.command::<String>(&["INFO", "clients"]).await.contains("tracking_clients:1")
    })
    .await;
    address.repoint(new.addr());
    demote(&old).await;
    eventually("the loss of the lock that the master lacks", secs(20), async || !held.held().is_held()).await;
    // A watch that has reconnected notices the loss before the other connections are left.
    let _again = within("the lock", secs(20), acquire_when_available(&locker, &key("k"))).await;
    new.until_key("p:k").await;
}
