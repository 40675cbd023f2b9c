//! A loss reaches `leadership_changed`, even while the leader's work blocks its thread.

use std::pin::pin;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::eventually::{ms, secs, within};
use test_support::lockers::{tolerant, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::task::block_in_place;
use tokio::time::timeout;
use tower_redis_lock::{Leadership, LockSettingsBuilder, Locker, RedisStore};

async fn check_is_announced(
    settings: LockSettingsBuilder,
    lose: impl AsyncFnOnce(&mut RedisServer, &Locker),
) {
    let mut redis = RedisServer::start().await;
    let builder = Locker::builder(RedisStore::new(&redis.url()).unwrap(), "p:");
    let locker = builder.settings(settings.build().unwrap()).build().unwrap();
    // The work ends when the sender is dropped, and therefore even if this test fails.
    let (_keeps_blocking, end) = mpsc::channel::<()>();
    let (own, gate, end) = (locker.clone(), Gate::new(), Arc::new(Mutex::new(end)));
    let own_gate = gate.clone();
    gate.open_for(1);
    let _leader = Running::start(async move {
        let work = async |leader: Leadership| {
            own_gate.pass().await;
            block_in_place(|| end.lock().recv()).map(|()| leader.stand_by())
        };
        own.run_as_leader(&key("leader"), work).await
    });
    gate.until_started(1).await;
    let key = key("leader");
    let mut changed = pin!(locker.leadership_changed(&key, true));
    timeout(ms(10), &mut changed).await.expect_err("this instance leads");

    lose(&mut redis, &locker).await;
    assert!(!within("leadership_changed", secs(30), changed).await);
    assert!(!locker.is_leader(&key));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_see_leadership_end_if_the_key_of_a_blocked_leader_is_deleted() {
    check_is_announced(tolerant().ttl(secs(600)), async |redis, _| {
        assert_eq!(redis.command::<i64>(&["DEL", "p:leader"]).await, 1);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_see_leadership_end_if_redis_dies_while_the_leader_is_blocked() {
    check_is_announced(ttl_and_wait(secs(6), secs(1)), async |redis, _| redis.kill()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_see_leadership_end_if_a_drain_times_out_on_a_blocked_leader() {
    check_is_announced(tolerant().ttl(secs(600)), async |_, locker| {
        assert_eq!(locker.drain(ms(10)).await.unfinished(), 1);
    })
    .await;
}
