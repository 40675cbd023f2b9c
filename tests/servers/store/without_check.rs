//! A store judges its server before the first lock, even if the program never calls `check`.

use std::convert::Infallible;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::extract::Request;
use axum::{Router, routing::post};
use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{builder_on, default_locker, tolerant, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::sentinels::Sentinel;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::store::StoreError;
use tower_redis_lock::{AcquireError, LockKey, LockLayer, Locker, OnStoreError, RedisStore, Schedule};

pub(super) const EVICTING: &[&str] = &["--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru"];
const WRITABLE_REPLICA: &[&str] = &["--replica-read-only", "no", "--replicaof", "127.0.0.1", "1"];

pub(super) fn locker_on(store: RedisStore) -> Locker {
    builder_on(store, "p:", tolerant()).build().unwrap()
}

/// Acquires and releases `key`. Returns the error if the server is refused.
pub(super) async fn refusal_of(locker: &Locker, key: &LockKey) -> Option<StoreError> {
    match locker.acquire_unsupervised(key).await {
        Ok(guard) => guard.release().await.map(|_| None).unwrap(),
        Err(AcquireError::Store(error)) if error.allows_two_holders() && !error.is_outage() => Some(error),
        Err(error) => panic!("{error}"),
    }
}

async fn questions(server: &RedisServer) -> u64 {
    server.calls().await.get("info").copied().unwrap_or_default()
}

#[tokio::test]
async fn unsafe_server_grants_no_lock_and_keeps_no_key_until_its_setting_is_changed() {
    for (settings, repair, accept) in [
        (
            EVICTING,
            &["CONFIG", "SET", "maxmemory-policy", "noeviction"][..],
            RedisStore::allow_eviction as fn(_) -> _,
        ),
        (WRITABLE_REPLICA, &["REPLICAOF", "NO", "ONE"], RedisStore::allow_writable_replica),
    ] {
        let server = RedisServer::start_with(settings).await;
        let pool = bb8::Pool::builder().build_unchecked(RedisConnectionManager::new(server.url()).unwrap());
        let new = || RedisStore::new(&server.url()).unwrap();
        let mut refused = Vec::new();
        for store in [new(), RedisStore::from_pool(pool)] {
            // A clone that accepts the risk does not decide for the others.
            assert!(refusal_of(&locker_on(accept(store.clone())), &key("k")).await.is_none());
            refused.push(locker_on(store));
        }
        let checked = locker_on(new());
        let of_check = checked.check().await.unwrap_err().to_string();
        refused.push(checked);
        for locker in &refused {
            let keys: Vec<_> = (0..50).map(|n| key(&format!("k{}", n % 25))).collect();
            let limited = [key("limited").at_most(NonZeroU8::new(3).unwrap())];
            for error in join_all(limited.iter().chain(&keys).map(|key| refusal_of(locker, key))).await {
                assert_eq!(error.expect("a lock was granted").to_string(), of_check);
            }
            assert_eq!(server.keys("p:[kl]*").await, []);
            assert_eq!(server.keys("p:place*").await, []);
        }

        let () = server.command(repair).await;
        // The first call after a pause must not fail with an old verdict.
        sleep(secs(2)).await;
        for locker in &refused {
            assert!(refusal_of(locker, &key("k")).await.is_none());
        }
    }
}

#[tokio::test]
async fn eviction_on_a_sentinel_master_or_on_any_master_of_a_cluster_refuses_the_first_lock() {
    let (server, cluster) = tokio::join!(RedisServer::start(), Cluster::without_replicas());
    let sentinel = Sentinel::start(server.addr(), &[]).await;
    let mut cases = vec![(format!("redis+sentinel://{}/m", sentinel.addr()), &server)];
    // For one of the direct URLs, the node owns the key, so no redirect reveals the cluster.
    for url in cluster.nodes.iter().map(RedisServer::url).chain([cluster.url()]) {
        cases.extend(cluster.nodes.iter().map(|node| (url.clone(), node)));
    }
    for (url, node) in cases {
        node.config_set("maxmemory", "1gb").await;
        for (policy, evicts) in [("allkeys-lru", true), ("noeviction", false)] {
            node.config_set("maxmemory-policy", policy).await;
            let error = refusal_of(&tolerant_locker(&url, "p:"), &key("k")).await;
            assert_eq!(error.is_some(), evicts, "{url} {}: {error:?}", node.addr());
        }
    }
}

#[tokio::test]
async fn first_lock_on_a_distant_evicting_server_is_refused() {
    let server = RedisServer::start_with(EVICTING).await;
    let proxy = Proxy::to(server.addr()).await;
    proxy.delay_replies(ms(150));
    assert!(refusal_of(&tolerant_locker(&proxy.url(), "p:"), &key("k")).await.is_some());
}

#[tokio::test]
async fn service_that_starts_during_an_outage_runs_no_handler_and_no_job_on_a_refused_server() {
    let server = RedisServer::start_with(EVICTING).await;
    let proxy = Proxy::to(server.addr()).await;
    proxy.refuse();
    let (locker, runs) = (tolerant_locker(&proxy.url(), "p:"), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&runs);
    let work = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        async { Ok::<_, Infallible>(()) }
    };
    let locks = LockLayer::new(locker.clone(), key("k")).on_store_error(OnStoreError::Proceed);
    let app = Router::new().route("/", post(work.clone()).route_layer(locks));
    let status = async || {
        let request = Request::post("/").body(Body::empty()).unwrap();
        app.clone().oneshot(request).await.unwrap().status().as_u16()
    };
    assert!(!locker.check().await.unwrap_err().allows_two_holders());
    eventually("a handler to run in the outage", secs(30), async || status().await == 200).await;

    proxy.accept_again();
    let schedule = Schedule::every(secs(1)).unwrap();
    let _job = Running::start(locker.run_on_schedule("bills", schedule, move |_| work()));
    eventually("the refusal", secs(30), async || {
        matches!(locker.acquire_unsupervised(&key("k")).await, Err(AcquireError::Store(error)) if error.allows_two_holders())
    })
    .await;
    let (before, asked, began) = (runs.load(Ordering::Relaxed), questions(&server).await, Instant::now());
    while began.elapsed() < secs(3) {
        assert_eq!(join_all((0..20).map(|_| status())).await, [503; 20]);
        sleep(ms(10)).await;
    }
    assert_eq!(runs.load(Ordering::Relaxed), before);
    // Each count is an `INFO` too.
    assert!(questions(&server).await - asked <= began.elapsed().as_secs() + 2);

    server.config_set("maxmemory-policy", "noeviction").await;
    eventually("a run of the job", secs(30), async || runs.load(Ordering::Relaxed) > before).await;
    assert_eq!(status().await, 200);
}

#[tokio::test]
async fn safe_server_is_asked_once_for_all_locks_and_not_again_after_a_check() {
    for checks in [false, true] {
        let server = RedisServer::start().await;
        let (locker, before) = (tolerant_locker(&server.url(), "p:"), questions(&server).await);
        if checks {
            locker.check().await.unwrap();
        }
        for _ in 0..2 {
            let keys: Vec<_> = (0..50).map(|n| key(&n.to_string())).collect();
            let refusals = join_all(keys.iter().map(|key| refusal_of(&locker, key))).await;
            assert!(refusals.iter().all(Option::is_none));
            sleep(ms(1100)).await;
        }
        // The first count is an `INFO` too.
        assert_eq!(questions(&server).await - before, 2, "{checks}");
    }
}

#[tokio::test]
async fn read_only_replica_that_hides_its_settings_is_not_taken_for_a_writable_one() {
    let server = RedisServer::start_with(&["--replicaof", "127.0.0.1", "1"]).await;
    server.command::<()>(&["ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info"]).await;
    let locker = default_locker(&format!("redis://blind:secret@{}", server.addr()), "p:");
    let result = locker.acquire_unsupervised(&key("k")).await;
    assert!(matches!(&result, Err(AcquireError::Store(error)) if !error.allows_two_holders()), "{result:?}");
}

#[tokio::test]
async fn check_that_finds_a_changed_setting_stops_the_locks_of_a_judged_store() {
    let server = RedisServer::start_with(&["--maxmemory", "1gb"]).await;
    let locker = tolerant_locker(&server.url(), "p:");
    locker.check().await.unwrap();
    server.config_set("maxmemory-policy", "allkeys-lru").await;
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    assert!(locker.check().await.unwrap_err().allows_two_holders());
    assert!(refusal_of(&locker, &key("k")).await.is_some());
    held.release().await.unwrap();
}
