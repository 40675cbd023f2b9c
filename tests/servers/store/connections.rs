//! How the Redis store opens, shares and replaces its connections. Each kind of connection has these tests.

use std::sync::{Arc, Barrier, mpsc};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use test_support::attempts::lock_once_within;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::instances::unless_store_failed;
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, Release};
use tower_redis_lock::{LockError, LockGuard, LockKey, Locker, RedisStore, StoreError};

use super::{UNDER_WAY, store_at};

/// The time limit in tests that wait for most of it. A command that is repeated on a new connection
/// gets the last 2 s.
const LIMIT: Duration = secs(5);

async fn lock_once(store: &RedisStore, key: &LockKey) -> Result<Unanswered, StoreError> {
    lock_once_within(store, key, LIMIT).await
}

#[tokio::test]
async fn cleanup_fails_if_the_connection_of_an_unanswered_acquire_was_closed() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let store = store_at(&proxy.url());
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let attempt = Attempt::new(&key, &token, secs(60), LIMIT, &unanswered);
    proxy.swallow_replies_to("SET", 1);
    store.acquire(attempt).await.unwrap();
    assert!(!unanswered.is_empty());
    proxy.close_all();
    sleep(ms(500)).await;
    store.acquire(attempt.next()).await.unwrap();
    // A proxy can close the connection and still deliver the attempt.
    let error = store.clean_up(Owned::new(&key, &token, LIMIT), &unanswered).await.unwrap_err();
    assert_eq!(error.kind(), tower_redis_lock::StoreErrorKind::Connect);
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn connections(redis: &RedisServer) -> usize {
    let list: String = redis.command(&["CLIENT", "LIST", "TYPE", "normal"]).await;
    list.lines().count() - 1 // without the connection that asks
}

#[test]
fn locking_succeeds_on_a_new_runtime_after_the_first_ended_while_connecting() {
    let helper = runtime();
    let mut redis = helper.block_on(RedisServer::start());
    let store = store_at(&redis.url());
    helper.block_on(redis.pause());
    let first = runtime();
    first.block_on(lock_once_within(&store, &key("k"), ms(1500))).unwrap_err();
    drop(first);
    redis.resume();
    runtime().block_on(lock_once(&store, &key("k"))).unwrap();
}

#[test]
fn locking_succeeds_on_a_second_runtime_while_the_first_is_stalled_in_connect() {
    let helper = runtime();
    let mut redis = helper.block_on(RedisServer::start());
    let store = store_at(&redis.url());
    helper.block_on(redis.pause());
    let (first, next) = (runtime(), runtime());
    first.block_on(lock_once_within(&store, &key("k"), ms(1500))).unwrap_err();
    redis.resume();
    next.block_on(lock_once(&store, &key("k"))).unwrap();
    first.block_on(lock_once(&store, &key("k"))).unwrap();
}

#[test]
fn two_runtimes_used_alternately_each_reuse_one_connection() {
    let helper = runtime();
    let redis = helper.block_on(RedisServer::start());
    let store = store_at(&redis.url());
    let runtimes = [runtime(), runtime()];
    for round in 0..20 {
        runtimes[round % 2].block_on(lock_once(&store, &key("k"))).unwrap();
    }
    assert_eq!(helper.block_on(connections(&redis)), 2);
    drop(runtimes);
    assert_eq!(store.reconnects(), 0);
}

#[tokio::test]
async fn command_after_a_hung_handshake_succeeds_within_its_timeout() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    proxy.swallow(1);
    let store = store_at(&proxy.url());
    let _timed_out = lock_once(&store, &key("k")).await;
    let start = Instant::now();
    lock_once(&store, &key("k")).await.unwrap();
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

#[tokio::test]
async fn command_on_a_silently_dropped_connection_reconnects_and_succeeds() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let store = store_at(&proxy.url());
    lock_once(&store, &key("k")).await.unwrap();
    proxy.swallow(1);
    let start = Instant::now();
    lock_once(&store, &key("k")).await.unwrap();
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
    assert_eq!(store.reconnects(), 1);
}

/// As with a short `grpc-timeout`: no command lasts long enough to be sent on a new connection as well.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn silently_cut_connection_is_replaced_although_all_requests_are_cancelled_early() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = ttl_and_wait(secs(30), secs(5)).command_timeout(secs(1));
    let locker = builder_on(store_at(&proxy.url()), "", settings).build().unwrap();
    locker.with_lock(&key("warm"), async |_| ()).await.unwrap();
    proxy.swallow_replies_to("SET", 1);
    let mut number = 0;
    eventually("a lock", secs(60), async || {
        number += 1;
        timeout(ms(200), locker.acquire_unsupervised(&key(&format!("k{number}"))))
            .await
            .is_ok_and(|result| unless_store_failed(result).is_some())
    })
    .await;
    assert!(proxy.has_swallowed_all());
}

#[tokio::test]
async fn blocked_runtime_causes_no_reconnect() {
    let redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    let key = key("k");
    lock_once(&store, &key).await.unwrap();
    let blocked = async {
        tokio::task::yield_now().await;
        std::thread::sleep(LIMIT + secs(1));
    };
    let (locked, ()) = tokio::join!(lock_once(&store, &key), blocked);
    locked.unwrap();
    sleep(ms(100)).await;
    assert_eq!(store.reconnects(), 0);
}

/// The task of the connection runs on the thread that is blocked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_succeeds_while_another_task_on_the_same_connection_blocks_its_thread() {
    let redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    lock_once(&store, &key("warm")).await.unwrap();
    let (is_blocked, (unblock, is_unblocked)) = (Arc::new(Barrier::new(2)), mpsc::channel::<()>());
    let blocking = Running::start({
        let (store, is_blocked) = (store.clone(), Arc::clone(&is_blocked));
        async move {
            let blocked = async move {
                is_blocked.wait();
                is_unblocked
                    .recv_timeout(secs(60))
                    .expect("the other command ends while this thread is blocked");
            };
            let key = key("blocked");
            let (_late, ()) = tokio::join!(lock_once(&store, &key), blocked);
        }
    });
    is_blocked.wait();
    let other = async move { lock_once(&store, &key("other")).await };
    Running::start(other).end().await.unwrap();
    unblock.send(()).unwrap();
    blocking.end().await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn process_pause_with_many_pending_replies_causes_no_reconnect() {
    let redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    let keys: Vec<_> = (0..UNDER_WAY).map(|number| key(&format!("k{number}"))).collect();
    lock_once(&store, &keys[0]).await.unwrap();
    let paused = async {
        tokio::task::yield_now().await;
        std::thread::sleep(LIMIT);
    };
    let (locked, ()) = tokio::join!(join_all(keys.iter().map(|key| lock_once(&store, key))), paused);
    for locked in locked {
        locked.unwrap();
    }
    sleep(ms(100)).await;
    assert_eq!(store.reconnects(), 0);
}

#[tokio::test]
async fn killed_idle_connections_are_replaced_without_a_connection_leak() {
    let redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    for round in 0..20 {
        lock_once(&store, &key("k")).await.unwrap_or_else(|error| panic!("round {round}: {error}"));
        let _killed: i64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    }
    lock_once(&store, &key("k")).await.unwrap();
    assert_eq!(connections(&redis).await, 1);
}

/// The release is not sent before the connection is replaced, so no earlier try can have released the lock.
#[tokio::test]
async fn release_after_redis_has_lost_its_data_reports_the_loss() {
    let mut redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let owned = Owned::new(&key, &token, LIMIT);
    store.acquire(Attempt::new(&key, &token, secs(60), LIMIT, &unanswered)).await.unwrap();
    redis.restart().await;
    assert_eq!(store.release(owned).await.unwrap(), Release::Missing);
    redis.restart().await;
    redis.rival_takes("k").await;
    assert_eq!(store.release(owned).await.unwrap(), Release::NotOwned);
}

/// Asks the store, because a pool has no watch.
async fn until_lost(guard: &LockGuard) {
    eventually("the loss", secs(10), async || {
        matches!(guard.held().fencing_token().await, Err(LockError::Lost(_)))
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn connections_with_unanswered_acquire_commands_are_closed_after_the_lock_is_lost() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = ttl_and_wait(secs(30), secs(20)).command_timeout(ms(500));
    let locker = builder_on(store_at(&proxy.url()), "", settings).build().unwrap();
    for round in 0..8 {
        let name = format!("k{round}");
        proxy.swallow_replies_to("SET", 1);
        let guard = locker.acquire_unsupervised(&key(&name)).await.unwrap();
        let _: i64 = redis.command(&["DEL", &name]).await;
        until_lost(&guard).await;
    }
    eventually("the silent connections to be closed", secs(10), async || connections(&redis).await <= 4)
        .await;
}

/// During `CLIENT PAUSE … WRITE`, Redis accepts new connections. All attempts must end within the
/// 5 s for which the store keeps a replaced connection open.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn forty_timed_out_acquires_open_at_most_12_connections_and_leave_no_lock() {
    let redis = RedisServer::start().await;
    let store = store_at(&redis.url());
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    lock_once(&store, &key).await.unwrap();
    let () = redis.command(&["CLIENT", "PAUSE", "100000", "WRITE"]).await;
    let mut attempt = Attempt::new(&key, &token, secs(60), ms(50), &unanswered);
    for _ in 0..40 {
        store.acquire(attempt).await.unwrap_err();
        attempt = attempt.next();
    }
    let opened = connections(&redis).await;
    assert!(opened <= 12, "{opened} connections");
    let () = redis.command(&["CLIENT", "UNPAUSE"]).await;
    assert_eq!(
        store.clean_up(Owned::new(&key, &token, secs(10)), &unanswered).await.unwrap(),
        Release::Released
    );
    assert_eq!(redis.pttl("k").await, -2);
}

#[tokio::test]
async fn hung_connection_is_replaced_once_the_server_accepts_connections_again() {
    let redis = RedisServer::start_aged().await;
    let proxy = Proxy::to(redis.addr()).await;
    let store = store_at(&proxy.url());
    lock_once(&store, &key("warm")).await.unwrap();
    proxy.swallow(1);
    proxy.refuse();
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let attempt = Attempt::new(&key, &token, secs(60), ms(50), &unanswered).next();
    for _ in 0..20 {
        store.acquire(attempt).await.unwrap_err();
    }
    proxy.accept_again();
    let attempt = Attempt::new(&key, &token, secs(60), LIMIT, &unanswered).next();
    assert_eq!(store.acquire(attempt).await.unwrap(), Acquire::Acquired);
}

#[tokio::test]
async fn delayed_acquire_command_that_arrives_after_a_lock_loss_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let settings = ttl_and_wait(secs(30), secs(20)).command_timeout(secs(2));
    let locker = builder_on(store_at(&proxy.url()), "", settings).build().unwrap();
    locker.with_lock(&key("warm"), async |_| ()).await.unwrap();
    proxy.delay_commands(secs(6));
    let late = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await }
    });
    sleep(ms(200)).await;
    proxy.delay_commands(ms(0));
    let guard = late.end().await.unwrap();
    let _: i64 = redis.command(&["DEL", "k"]).await;
    until_lost(&guard).await;
    drop(guard);
    sleep(secs(7)).await;
    // Long before its TTL of 30 s.
    redis.until_no_key("k", secs(10)).await;
}

/// Leaves room for the connections that are open, and no more.
async fn fill(redis: &RedisServer) -> redis::aio::MultiplexedConnection {
    let mut admin = redis.connection().await;
    let () = redis::cmd("CONFIG").arg(&["SET", "maxclients", "1"]).query_async(&mut admin).await.unwrap();
    admin
}

#[tokio::test]
async fn lock_is_renewed_and_released_although_the_server_accepts_no_more_connections() {
    let redis = RedisServer::start().await;
    let settings = ttl_and_wait(secs(9), secs(20)).build().unwrap();
    let locker = Locker::builder(store_at(&redis.url()), "").settings(settings).build().unwrap();
    let renewed = locker.acquire_unsupervised(&key("renewed")).await.unwrap();
    let dropped = locker
        .with_settings(ttl_and_wait(secs(300), secs(20)).build().unwrap())
        .acquire_unsupervised(&key("dropped"))
        .await
        .unwrap();
    let mut admin = fill(&redis).await;
    drop(dropped);
    sleep(secs(10)).await;
    assert!(!redis::cmd("EXISTS").arg("dropped").query_async::<bool>(&mut admin).await.unwrap());
    renewed.release().await.unwrap();
}
