//! With `replica-read-only no`, a replica grants locks that its master does not know.

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs, within};
use test_support::instances::acquire_when_available;
use test_support::lockers::tolerant_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use tower_redis_lock::RedisStore;
use tower_redis_lock::store::StoreErrorKind;

use super::lock_once;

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
    connected.probe("p:").await.unwrap();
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
async fn direct_url_of_a_writable_replica_is_accepted_with_one_warning() {
    let (server, logged) = (writable().await, Logged::start());
    let store = || RedisStore::new(&server.url()).unwrap();
    store().probe("p:").await.unwrap();
    assert_eq!(logged.lines_with("replica"), [""; 0]);

    demote(&server).await;
    store().probe("p:").await.unwrap();
    let lines = logged.lines_with("replica");
    assert!(matches!(&lines[..], [line] if line.contains("WARN")), "{lines:?}");
    let report = store().diagnose("p:").await.to_string();
    assert!(report.contains("replica-read-only yes") && report.ends_with("see the advice above"), "{report}");
}

#[tokio::test]
async fn lock_holder_reconnects_to_the_new_master_after_its_server_is_demoted() {
    let (old, new) = tokio::join!(writable(), writable());
    let address = Proxy::to(old.addr()).await;
    let locker = tolerant_locker(&address.url(), "p:");
    let held = locker.acquire(&key("k")).await.unwrap();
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
