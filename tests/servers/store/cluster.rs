//! The store finds the owner of each key in a cluster, and follows it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use test_support::cluster::{Cluster, KEYS};
use test_support::doubles::{Tune, key};
use test_support::eventually::{eventually, eventually_some, ms, secs, within};
use test_support::guards::Guards;
use test_support::instances::{acquire_when_available, unless_store_failed};
use test_support::lockers::{builder_on, redis_locker, tolerant, tolerant_locker, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::Running;
use test_support::stalls::Stalls;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::store::custom::{Change, ChangeSink, LockStore, Owned, Ownership};
use tower_redis_lock::store::{OwnerToken, StoreError, StoreErrorKind};
use tower_redis_lock::{AcquireError, LockError, LockGuard, Locker, LostReason, RedisStore};

async fn make_store() -> (RedisStore, Arc<Cluster>) {
    let cluster = Cluster::shared().await;
    (RedisStore::new(&cluster.url()).expect("a valid URL"), cluster)
}

tower_redis_lock::store_contract!(make_store);

/// With this TTL, the first renewal is after 4 to 10 s.
const LONG: Duration = secs(30);
/// With this TTL, the first renewal is after 80 s at the earliest. So a loss that is noticed within
/// [`REPORTED`] was reported by Redis.
const NOT_RENEWED: Duration = secs(600);
const REPORTED: Duration = secs(20);

fn acquire(locker: &Locker, name: &str) -> impl Future<Output = LockGuard> + use<> {
    let (locker, key) = (locker.clone(), key(name));
    async move { locker.acquire_unsupervised(&key).await.unwrap() }
}

/// Acquires and releases the lock until `end`. Returns the times that this took, the longest one last.
fn load(locker: &Locker, name: &str, end: Instant) -> Running<Vec<Duration>> {
    let (locker, key) = (locker.clone(), key(name));
    Running::start(async move {
        let mut times = Vec::new();
        while Instant::now() < end {
            let start = Instant::now();
            let guard =
                locker.acquire_unsupervised(&key).await.unwrap_or_else(|error| panic!("{key}: {error}"));
            // The lock of a frozen master cannot be released, and is free on the next one or expires there.
            let _unconfirmed = guard.release().await;
            times.push(start.elapsed());
            tokio::time::sleep(ms(2)).await;
        }
        times.sort_unstable();
        times
    })
}

fn p99(times: &[Duration]) -> Duration {
    times[times.len() * 99 / 100]
}

/// Waits until a replica has become a master.
async fn elected(replicas: &[RedisServer]) -> Instant {
    eventually("a replica to be elected", secs(20), async || {
        let roles = join_all(replicas.iter().map(|node| node.try_command::<redis::Value>(&["ROLE"]))).await;
        roles.into_iter().flatten().any(|role| format!("{role:?}").contains("master"))
    })
    .await;
    Instant::now()
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn frozen_cluster_master_delays_only_its_own_keys_until_the_failover() {
    let mut cluster = Cluster::with_replicas(&["--cluster-require-full-coverage", "no"]).await;
    let (busy, quiet) = (
        redis_locker(&cluster.url(), "", ttl_and_wait(LONG, secs(10)).command_timeout(ms(500))),
        redis_locker(&cluster.url(), "", ttl_and_wait(LONG, ms(200)).command_timeout(ms(500))),
    );
    // The first handshake of a store could wait until after the election.
    quiet.check().await.unwrap();
    let held = busy.acquire_unsupervised(&key("{b}held")).await.unwrap();
    cluster.fail_over_quickly().await;
    // Shows how long a lock takes on this machine without a failure.
    let server = RedisServer::start().await;
    let control = load(
        &redis_locker(&server.url(), "", ttl_and_wait(LONG, secs(10)).command_timeout(ms(500))),
        "c",
        Instant::now() + secs(6),
    );
    let loads = KEYS.map(|name| load(&busy, name, Instant::now() + secs(6)));
    tokio::time::sleep(ms(500)).await;

    cluster.nodes[0].pause().await;
    let refused = quiet.acquire_unsupervised(&key("b")).await;
    let Err(AcquireError::Store(error)) = refused else { panic!("{refused:?}") };
    assert!(!error.is_outage(), "requests must not run without their lock: {error}");
    let start = Instant::now();
    redis_locker(&cluster.url(), "", ttl_and_wait(LONG, secs(1)).command_timeout(ms(500)))
        .acquire_unsupervised(&key("c"))
        .await
        .expect("a process that starts now")
        .release()
        .await
        .unwrap();
    let started = start.elapsed();

    let elected = elected(&cluster.nodes[3..]).await;
    busy.acquire_unsupervised(&key("{b}new")).await.unwrap().release().await.unwrap();
    let moved = elected.elapsed();
    let [own, second, third] = loads;
    let (second, third) = (second.end().await, third.end().await);
    let control = control.end().await;
    let (usual, longest) = (p99(&control), control.into_iter().max().unwrap_or_default());
    assert!(p99(&second).max(p99(&third)) < ms(250) + 3 * usual, "{:?}, {:?}", p99(&second), p99(&third));
    assert!(
        started < ms(500) + 3 * longest && moved < secs(1) + 3 * longest,
        "{started:?}, {moved:?}, {longest:?}"
    );
    let own = own.end().await;
    assert!(own.last() > Some(&secs(1)), "it was frozen: {own:?}");

    tokio::time::sleep(secs(4)).await;
    let left = cluster.nodes[3..].iter().map(|node| node.try_command::<i64>(&["PTTL", "{b}held"]));
    let left = join_all(left).await.into_iter().flatten().max();
    assert!(left > Some(20_000), "renewed on the new master: {left:?}");
    for node in &cluster.nodes[3..] {
        let _moved = node.try_command::<i64>(&["DEL", "{b}held"]).await;
    }
    within("the loss on the new master", secs(3), held.held().lost()).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn full_coverage_cluster_recovers_from_a_killed_master_without_losing_locks() {
    let mut cluster = Cluster::with_replicas(&[]).await;
    let locker = redis_locker(&cluster.url(), "", ttl_and_wait(secs(6), secs(10)));
    let guards = join_all(["{a}held", "{b}held", "{c}held"].map(|name| acquire(&locker, name))).await;
    for replica in &cluster.nodes[3..] {
        eventually("the lock of its master to be replicated", secs(20), async || {
            replica.command::<i64>(&["DBSIZE"]).await == 1
        })
        .await;
    }
    cluster.fail_over_quickly().await;
    cluster.nodes[1].kill();
    let _elected = elected(&cluster.nodes[3..]).await;
    eventually("the cluster to work again", secs(10), async || {
        let info: String = cluster.nodes[0].command(&["CLUSTER", "INFO"]).await;
        info.contains("cluster_state:ok")
    })
    .await;
    // The second time shows how busy this machine is.
    let mut times = [ms(0); 2];
    for time in &mut times {
        let start = Instant::now();
        for name in KEYS {
            let is_granted =
                async || unless_store_failed(locker.acquire_unsupervised(&key(name)).await).is_some();
            eventually("a lock", secs(5), is_granted).await;
        }
        *time = start.elapsed();
    }
    // Half a second of this is the delay of new work after a failover.
    assert!(times[0] < secs(1) + 3 * times[1], "{times:?}");
    tokio::time::sleep(secs(5)).await;
    for guard in guards {
        assert!(guard.held().is_held(), "{guard:?}");
        guard.release().await.unwrap();
    }
}

/// Makes the replica a master.
async fn promote(replica: &RedisServer) {
    let is_master = async || {
        let role = replica.try_command::<redis::Value>(&["ROLE"]).await;
        role.is_ok_and(|role| format!("{role:?}").contains("master"))
    };
    eventually("the replica to be promoted", secs(30), async || {
        // Refused by a master.
        let _ = replica.try_command::<()>(&["CLUSTER", "FAILOVER"]).await;
        // Without the votes of the other masters, the replica gives up after 5 s.
        let promoted = eventually("its promotion", secs(30), is_master);
        tokio::time::timeout(secs(6), promoted).await.is_ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn planned_failovers_of_all_masters_fail_no_request_and_cause_few_redirects() {
    let cluster = Cluster::with_replicas(&[]).await;
    let locker = redis_locker(&cluster.url(), "", ttl_and_wait(LONG, secs(10)));
    let store = RedisStore::new(&cluster.url()).unwrap();
    store.check(Check::new(b"")).await.unwrap();
    let before = store.reconnects();
    let end = Instant::now() + secs(4);
    let loads: Vec<_> = KEYS.iter().flat_map(|name| (0..10).map(|_| load(&locker, name, end))).collect();
    for replica in &cluster.nodes[3..] {
        promote(replica).await;
    }
    for load in loads {
        load.end().await;
    }
    for former in &cluster.nodes[..3] {
        let info: String = former.command(&["INFO", "errorstats"]).await;
        let moved =
            info.lines().find_map(|line| line.strip_prefix("errorstat_MOVED:count=")?.trim().parse().ok());
        assert!(moved.unwrap_or(0) < 200, "redirects: {info}");
    }
    eventually("a reconnect for each new master", secs(10), async || {
        store.check(Check::new(b"")).await.is_ok() && store.reconnects() >= before + 3
    })
    .await;

    let reset_node = &cluster.nodes[0];
    let _: redis::Value = reset_node.command(&["CLUSTER", "RESET", "SOFT"]).await;
    let url = format!("redis-cluster://{},{}", reset_node.addr(), cluster.nodes[1].addr());
    for _ in 0..5 {
        RedisStore::new(&url).unwrap().check(Check::new(b"")).await.unwrap();
    }
}

#[tokio::test]
async fn locks_and_their_notifications_survive_a_cluster_slot_migration() {
    let cluster = Cluster::without_replicas().await;
    let holder = redis_locker(&cluster.url(), "", ttl_and_wait(NOT_RENEWED, secs(20)));
    let held = holder.acquire_unsupervised(&key("{b}held")).await.unwrap();
    let awaited = holder.acquire_unsupervised(&key("{b}awaited")).await.unwrap();
    let first = awaited.held().fencing_token().await.unwrap();
    // Another process, which does not ask again by itself.
    let settings = tolerant().ttl(LONG).max_wait(secs(60)).retry(secs(60), secs(60));
    let store = RedisStore::new(&cluster.url()).unwrap();
    let waiter = Locker::builder(store, "").settings(settings.build().unwrap()).build().unwrap();
    let waiting =
        Running::start(async move { waiter.acquire_unsupervised(&key("{b}awaited")).await.unwrap() });
    let load = load(&holder, "{b}new", Instant::now() + secs(2));
    // The watch begins after 250 ms.
    tokio::time::sleep(ms(500)).await;

    cluster.move_slot().await;
    load.end().await;
    assert!(held.held().is_held() && awaited.held().is_held() && !waiting.has_ended());
    assert!(cluster.nodes[1].pttl("{b}held").await > 20_000);
    awaited.release().await.unwrap();
    let next = within("the next request", REPORTED, waiting.end()).await;
    assert!(next.held().fencing_token().await.unwrap() > first);
    next.release().await.unwrap();
    let () = cluster.nodes[1].command(&["DEL", "{b}held"]).await;
    within("the loss at the new owner", REPORTED, held.held().lost()).await;
}

#[tokio::test]
async fn locks_are_acquired_while_the_keys_of_their_slot_are_moved() {
    let cluster = Cluster::without_replicas().await;
    let locker = redis_locker(&cluster.url(), "", ttl_and_wait(LONG, secs(20)).command_timeout(secs(3)));
    let old = locker.acquire_unsupervised(&key("b")).await.unwrap();
    cluster.start_moving_keys().await;
    let new = join_all((0..200).map(|number| acquire(&locker, &format!("{{b}}{number}")))).await;
    assert_eq!(cluster.nodes[1].command::<Vec<String>>(&["KEYS", "{b}*"]).await.len(), 200);
    let refused = new[0].held().fencing_token().await;
    let Err(LockError::Store(error)) = refused else { panic!("its counter does not exist: {refused:?}") };
    assert_eq!(error.kind(), StoreErrorKind::ClusterDown);

    cluster.finish_moving_keys().await;
    new[0].held().fencing_token().await.expect("the slot has moved");
    for guard in new {
        guard.release().await.unwrap();
    }
    old.release().await.unwrap();
}

#[tokio::test]
async fn semaphore_limit_is_enforced_while_its_cluster_slot_migrates() {
    let cluster = Cluster::without_replicas().await;
    let locker = redis_locker(&cluster.url(), "", ttl_and_wait(LONG, ms(0)));
    let limited = key("b").at_most(3.try_into().unwrap());
    let first = locker.acquire_unsupervised(&limited).await.unwrap();
    cluster.start_moving_keys().await;
    let others = [
        locker.acquire_unsupervised(&limited).await.unwrap(),
        locker.acquire_unsupervised(&limited).await.unwrap(),
    ];
    let refused = locker.acquire_unsupervised(&limited).await;
    assert!(matches!(refused, Err(AcquireError::LimitReached(_))), "{refused:?}");
    first.release().await.unwrap();
    locker.acquire_unsupervised(&limited).await.unwrap().release().await.unwrap();
    cluster.finish_moving_keys().await;
    for other in others {
        other.release().await.unwrap();
    }
}

/// The connections of watches to each node.
async fn watches(cluster: &Cluster) -> Vec<usize> {
    let watches = cluster.nodes.iter().map(async |node| {
        let clients: String = node.command(&["CLIENT", "LIST"]).await;
        let flags = clients.split_whitespace().filter_map(|field| field.strip_prefix("flags="));
        flags.filter(|flags| flags.contains('t')).count()
    });
    join_all(watches).await
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn notification_connections_to_cluster_nodes_without_watched_keys_are_closed() {
    let cluster = Cluster::without_replicas().await;
    let store = RedisStore::new(&cluster.url()).unwrap();
    let (sender, mut changes) = tokio::sync::mpsc::unbounded_channel();
    let sink = ChangeSink::new(move |change| drop(sender.send(change)));
    let watch = store.open_watch(sink).await.unwrap().expect("Redis has a watch");
    let token = OwnerToken::random();
    let look = async |name| {
        let key = key(name);
        assert_eq!(watch.look(Owned::new(&key, &token, secs(2))).await.unwrap(), Ownership::Free);
    };
    // A look goes to a random node until a redirect reveals the owners of the slots. Three looks all
    // hit their owner in 1 of 27 runs, and the connections below would then be those to the URL's nodes.
    for name in KEYS.repeat(10) {
        look(name).await;
    }
    // The connections to nodes in the URL are replaced when the owners of the slots are known.
    eventually("one connection to each node", secs(10), async || {
        for name in KEYS {
            look(name).await;
        }
        watches(&cluster).await == [1, 1, 1]
    })
    .await;
    // If a query for the owners of the slots takes over 50 ms, it also goes to other nodes. That
    // reopens their connections until the next minute, so a stall in either direction excuses them.
    check_in_one_of_four_rounds(async || {
        let stalls = Stalls::measure();
        while changes.try_recv().is_ok() {}
        for _ in 0..2 {
            look("b").await;
            tokio::time::pause();
            tokio::time::advance(secs(60)).await;
            tokio::time::resume();
            tokio::time::sleep(ms(100)).await;
        }
        let change = within("the end of the closed connections", secs(10), changes.recv()).await;
        assert_eq!(change, Some(Change::All), "keys on the closed connections are looked at again");
        // It asks for the owners of the slots each second.
        tokio::time::sleep(secs(4)).await;
        let watches = watches(&cluster).await;
        if watches == [1, 0, 0] {
            Ok(())
        } else {
            Err(stalls.excuse(ms(25), &format!("idle nodes still have connections: {watches:?}")))
        }
    })
    .await;
}

/// More than are looked at at a time. If the node does not answer, each look takes
/// 30 s, which is longer than [`REPORTED`].
async fn with_many_locks_on_the_first_node() -> (Cluster, Locker, Vec<LockGuard>) {
    let cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes {
        node.config_set("cluster-require-full-coverage", "no").await;
    }
    let settings = ttl_and_wait(NOT_RENEWED, secs(60)).command_timeout(secs(30)).build().unwrap();
    let store = RedisStore::new(&cluster.url()).unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    let held = join_all((0..500).map(|number| acquire(&locker, &format!("{{b}}{number}")))).await;
    (cluster, locker, held)
}

#[tokio::test]
async fn dead_cluster_node_does_not_delay_lock_loss_detection_on_other_nodes() {
    let (mut cluster, locker, _held) = with_many_locks_on_the_first_node().await;
    let names = ["c", "{c}2", "{c}3", "{c}4"];
    let others = join_all(names.map(|name| acquire(&locker, name))).await;
    // The first reads of keys are sent in order. Only later reports pass the reads of a dead node.
    eventually("the keys to be watched", secs(60), async || {
        cluster.nodes[1].command::<String>(&["INFO", "stats"]).await.contains("tracking_total_keys:4\r")
    })
    .await;
    cluster.nodes[0].kill();
    for (name, other) in names.into_iter().zip(others) {
        let () = cluster.nodes[1].command(&["DEL", name]).await;
        within("the loss", REPORTED, other.held().lost()).await;
    }
}

/// After a lost connection, the keys are read again, first those on the dead node.
#[tokio::test]
async fn lock_loss_is_detected_while_another_cluster_node_with_many_locks_hangs() {
    let (mut cluster, locker, _held) = with_many_locks_on_the_first_node().await;
    let other = locker.acquire_unsupervised(&key("{c}")).await.unwrap();
    tokio::time::sleep(ms(500)).await;
    cluster.nodes[0].pause().await;
    let _: i64 = cluster.nodes[1].command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    let () = cluster.nodes[1].command(&["DEL", "{c}"]).await;
    within("the loss", REPORTED, other.held().lost()).await;
}

#[tokio::test]
async fn redis_url_of_one_node_finds_the_other_nodes() {
    let cluster = Cluster::shared().await;
    let locker = redis_locker(&cluster.nodes[0].url(), "", ttl_and_wait(NOT_RENEWED, secs(10)));
    // If Redis reports nothing, only the first key is read again before the renewal.
    let _first = locker.acquire_unsupervised(&key("0")).await.unwrap();
    for name in KEYS {
        let name = format!("{{{name}}}plain");
        let held = locker.acquire_unsupervised(&key(&name)).await.unwrap();
        tokio::time::sleep(ms(400)).await;
        for node in &cluster.nodes {
            let _moved = node.try_command::<i64>(&["DEL", &name]).await;
        }
        within("the loss", REPORTED, held.held().lost()).await;
    }
}

#[tokio::test]
async fn locking_succeeds_after_all_cluster_seed_nodes_are_replaced_one_by_one() {
    let mut cluster = Cluster::with_replicas(&[]).await;
    let (old, new) = cluster.nodes.split_at_mut(3);
    let hosts: Vec<_> = old.iter().map(|node| node.addr().to_string()).collect();
    let store = RedisStore::new(&format!("redis-cluster://{}", hosts.join(","))).unwrap();
    let locker = builder_on(store, "", tolerant().max_wait(secs(20))).build().unwrap();
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    for replica in &*new {
        promote(replica).await;
        let name = KEYS[0];
        locker.acquire_unsupervised(&key(name)).await.unwrap().release().await.unwrap();
    }
    for node in old {
        node.kill();
    }
    for node in &*new {
        let _killed: i64 = node.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    }
    for name in KEYS {
        locker.acquire_unsupervised(&key(name)).await.unwrap().release().await.unwrap();
    }
    assert!(held.held().is_held());
    held.release().await.unwrap();
}

#[tokio::test]
async fn cluster_is_rediscovered_from_the_seed_url_after_all_nodes_are_replaced() {
    let (old, new) = tokio::join!(Cluster::without_replicas(), Cluster::without_replicas());
    let entry = Proxy::to(old.nodes[0].addr()).await;
    let store = RedisStore::new(&format!("redis-cluster://127.0.0.1:1,{}", entry.addr())).unwrap();
    entry.refuse();
    let error = within("the refusal", secs(30), store.check(Check::new(b""))).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect, "no node in the URL is up: {error}");
    entry.accept_again();
    store.check(Check::new(b"")).await.expect("one of the nodes in the URL is down");
    entry.repoint(new.nodes[0].addr());
    drop(old);
    eventually_some("the new nodes to be found", secs(60), async || store.check(Check::new(b"")).await.ok())
        .await;
}

async fn until_all_nodes_are_known(cluster: &Cluster) {
    for node in &cluster.nodes {
        eventually("each node to know all others", secs(20), async || {
            let slots = node.command::<redis::Value>(&["CLUSTER", "SLOTS"]).await;
            let slots = format!("{slots:?}");
            cluster.nodes.iter().all(|known| slots.contains(&format!("int({})", known.addr().port())))
        })
        .await;
    }
}

#[tokio::test]
async fn cluster_is_rediscovered_from_the_seed_url_if_all_known_nodes_hang() {
    let (mut old, new) = tokio::join!(Cluster::with_replicas(&[]), Cluster::without_replicas());
    let entry = Proxy::to(old.nodes[0].addr()).await;
    let store = RedisStore::new(&format!("redis-cluster://{}", entry.addr())).unwrap();
    let locker = Locker::new(store, "").unwrap();
    until_all_nodes_are_known(&old).await;
    locker.check().await.expect("the first cluster works");
    entry.repoint(new.nodes[0].addr());
    for node in &mut old.nodes {
        node.pause().await;
    }
    for name in KEYS {
        let _held = acquire_when_available(&locker, &key(name)).await;
    }
}

#[tokio::test]
async fn cluster_master_restart_without_data_loses_only_the_locks_on_that_master() {
    let mut cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes {
        node.config_set("cluster-require-full-coverage", "no").await;
    }
    let locker = redis_locker(&cluster.url(), "", ttl_and_wait(LONG, secs(10)));
    let lost = locker.acquire_unsupervised(&key("b")).await.unwrap();
    let kept = locker.acquire_unsupervised(&key("c")).await.unwrap();
    tokio::time::sleep(ms(500)).await;
    cluster.nodes[0].restart().await;
    let reason = within("the loss", secs(60), lost.held().lost()).await;
    assert_eq!(reason, LostReason::Deleted);
    locker.acquire_unsupervised(&key("b")).await.unwrap().release().await.unwrap();
    assert!(kept.held().is_held());
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn auth_error_of_one_cluster_node_is_returned_even_if_the_other_nodes_hang() {
    let mut cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes[1..] {
        let () = node.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    }
    // Each login takes some time, so a retry that starts at the end of the limit always times out.
    let slowly = || async {
        tokio::time::sleep(ms(20)).await;
        Ok(("app".to_owned(), "secret".to_owned()))
    };
    let store = RedisStore::builder(&cluster.url()).credentials(slowly).build().unwrap();
    for name in ["c", "a"] {
        eventually("the other nodes to be known", secs(30), async || {
            store.holder(&key(name), secs(5)).await.is_ok()
        })
        .await;
    }
    let by_owner = format!("command to {}", cluster.nodes[0].addr());
    eventually("the refusing node to be known as an owner", secs(30), async || {
        store.holder(&key("b"), secs(1)).await.unwrap_err().to_string().contains(&by_owner)
    })
    .await;
    for node in &mut cluster.nodes[1..] {
        node.pause().await;
    }
    // The limit has to end while the store asks the two other nodes, which it does for 300 ms after
    // a pause. So a busy machine can delay the answer of the first node beyond the limit.
    check_in_one_of_four_rounds(async || {
        for _ in 0..5 {
            tokio::time::sleep(ms(200)).await;
            let error = store.holder(&key("b"), ms(350)).await.unwrap_err();
            if error.kind() == StoreErrorKind::Timeout {
                return Err(error.to_string());
            }
            assert_eq!(error.kind(), StoreErrorKind::Auth, "{error}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn node_that_does_not_know_the_user_fails_only_requests_for_its_own_keys() {
    let cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes[1..] {
        let () = node.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    }
    let url = cluster.url().replace("://", "://app:secret@");
    let locker = tolerant_locker(&url, "");
    let end = Instant::now() + secs(3);
    let loads = ["c", "a"].map(|name| load(&locker, name, end));
    while Instant::now() < end {
        let refused = locker.acquire_unsupervised(&key("b")).await;
        let Err(AcquireError::Store(error)) = refused else { panic!("{refused:?}") };
        assert_eq!((error.kind(), error.is_outage()), (StoreErrorKind::Auth, false), "{error}");
    }
    for load in loads {
        load.end().await;
    }
}

/// It is used only while a slot is moved.
#[tokio::test]
async fn startup_check_fails_if_the_acl_forbids_the_asking_command() {
    let cluster = Cluster::without_replicas().await;
    let store = RedisStore::new(&cluster.url().replace("://", "://app:secret@")).unwrap();
    for node in &cluster.nodes {
        let () = node.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    }
    store.check(Check::new(b"")).await.unwrap();
    let () = cluster.nodes[2].command(&["ACL", "SETUSER", "app", "-asking"]).await;
    let error = store.check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::NoPermission, "{error}");
    assert!(error.to_string().contains("asking"), "{error}");
}

/// As in managed clusters that move slots without help from their clients.
#[tokio::test]
async fn startup_check_passes_on_a_cluster_without_the_asking_command() {
    let cluster = Cluster::start(3, &["--rename-command", "ASKING", "HIDDEN"]).await;
    RedisStore::new(&cluster.url()).unwrap().check(Check::new(b"")).await.unwrap();
}

/// Acquires and releases a new lock in the slot of `name`. The error, and whether the lock was acquired.
async fn lock_new_key(locker: &Locker, name: &str) -> Result<(), (StoreError, bool)> {
    let key = key(&format!("{{{name}}}{}", OwnerToken::random().as_str()));
    match locker.acquire_unsupervised(&key).await {
        Ok(guard) => match guard.release().await {
            Err(LockError::Store(error)) => Err((error, true)),
            released => {
                released.unwrap();
                Ok(())
            }
        },
        Err(AcquireError::Store(error)) => Err((error, false)),
        Err(error) => panic!("{error:?}"),
    }
}

/// Sends `refuse` to the first master, then to the others, and `accept` to all.
async fn check_refusing_masters(
    cluster: &Cluster,
    refuse: &[&str],
    accept: &[&str],
    refuses_new_locks: bool,
) {
    let () = cluster.nodes[0].command(refuse).await;
    let url = cluster.url().replace("://", "://app:secret@");
    let locker = redis_locker(&url, "", ttl_and_wait(NOT_RENEWED, ms(0)).command_timeout(secs(3)));
    // If Redis reports nothing, only the first key is read again.
    let _first = acquire(&locker, &format!("{{a}}{}", OwnerToken::random().as_str())).await;
    let _also_watched = locker.acquire_unsupervised(&key("{b}watched")).await;
    let watched = locker.acquire_unsupervised(&key("{c}watched")).await.unwrap();
    for _ in 0..50 {
        let (error, _) = lock_new_key(&locker, "b").await.expect_err("the first master refuses it");
        assert!(!error.is_outage(), "{refuse:?}: {error}");
        for name in ["c", "a"] {
            lock_new_key(&locker, name).await.unwrap_or_else(|error| panic!("{refuse:?}: {error:?}"));
        }
        tokio::time::sleep(ms(20)).await;
    }
    let _: i64 = cluster.nodes[1].command(&["DEL", "{c}watched"]).await;
    within("the loss", REPORTED, watched.held().lost()).await;

    for node in &cluster.nodes[1..] {
        let () = node.command(refuse).await;
    }
    eventually("all new locks to be refused", secs(20), async || {
        let result = lock_new_key(&locker, "c").await;
        matches!(result, Err((error, false)) if error.is_outage() == refuses_new_locks)
    })
    .await;
    for node in &cluster.nodes {
        let () = node.command(accept).await;
    }
    for name in KEYS {
        eventually(name, secs(20), async || lock_new_key(&locker, name).await.is_ok()).await;
    }
}

#[tokio::test]
async fn one_refusing_cluster_master_fails_only_its_keys_but_all_refusing_is_an_outage() {
    let cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes {
        let () = node.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    }
    for (command, refuses_new_locks) in [("set", true), ("@scripting", false), ("del", false)] {
        let rules = ["-", "+"].map(|sign| format!("{sign}{command}"));
        let [forbid, permit] = rules.each_ref().map(|rule| ["ACL", "SETUSER", "app", rule]);
        check_refusing_masters(&cluster, &forbid, &permit, refuses_new_locks).await;
    }
    let [fill, empty] = ["1000", "0"].map(|bytes| ["CONFIG", "SET", "maxmemory", bytes]);
    check_refusing_masters(&cluster, &fill, &empty, true).await;
}

#[tokio::test]
async fn all_keys_can_be_locked_after_a_cluster_node_restarts_as_standalone() {
    let mut cluster = Cluster::without_replicas().await;
    let locker = tolerant_locker(&cluster.nodes[0].url(), "");
    for name in KEYS {
        locker.acquire_unsupervised(&key(name)).await.unwrap().release().await.unwrap();
    }
    cluster.nodes[1..].iter_mut().for_each(RedisServer::kill);
    cluster.nodes[0].restart_with_data(&["--cluster-enabled", "no"]).await;
    for name in KEYS {
        let _held = acquire_when_available(&locker, &key(name)).await;
    }
}

/// The replicas leave it, and form others at their addresses.
#[tokio::test]
async fn nodes_that_moved_to_another_cluster_receive_no_lock_commands() {
    let mut cluster = Cluster::with_replicas(&["--cluster-require-full-coverage", "no"]).await;
    until_all_nodes_are_known(&cluster).await;
    let (masters, replicas) = cluster.nodes.split_at_mut(3);
    let url = format!("redis-cluster://{}", masters[2].addr());
    let locker = Locker::new(RedisStore::new(&url).unwrap(), "").unwrap();
    locker.check().await.unwrap();
    let slots: Vec<_> = (0..16_384).map(|slot| slot.to_string()).collect();
    let add_slots: Vec<_> =
        ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str)).collect();
    for replica in &*replicas {
        let () = replica.command(&["CLUSTER", "RESET", "HARD"]).await;
        let () = replica.command(&add_slots).await;
        eventually("the other cluster to be up", secs(20), async || {
            replica.command::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok")
        })
        .await;
        let () = replica.command(&["CONFIG", "RESETSTAT"]).await;
    }
    // Meanwhile, other nodes are asked whether it was replaced.
    masters[0].pause().await;
    for _ in 0..3 {
        assert!(unless_store_failed(locker.try_guard(&key(KEYS[0])).await).is_none());
    }
    masters[0].resume();
    for replica in &*replicas {
        assert_eq!(replica.calls().await.get("set"), None);
    }
    eventually("the first master to grant locks again", secs(20), async || {
        unless_store_failed(locker.try_guard(&key(KEYS[0])).await).is_some()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn cluster_node_at_maxclients_causes_no_reconnect_storm_on_other_nodes() {
    let cluster = Cluster::without_replicas().await;
    // The redirect from this node opens the lasting connection to the other one, before that is full.
    let locker = redis_locker(
        &format!("redis-cluster://{}", cluster.nodes[0].addr()),
        "",
        ttl_and_wait(LONG, secs(5)),
    );
    acquire(&locker, KEYS[1]).await.release().await.unwrap();
    cluster.nodes[1].config_set("maxclients", "1").await;
    let _guards = (acquire(&locker, KEYS[0]).await, acquire(&locker, KEYS[1]).await);
    let before = cluster.nodes[0].connections_received().await;
    tokio::time::sleep(secs(2)).await;
    let opened = cluster.nodes[0].connections_received().await - before;
    assert!(opened <= 6, "{opened} connections to a healthy node");
}
