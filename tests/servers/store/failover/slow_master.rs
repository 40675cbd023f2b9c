//! The master goes silent, and its address then leads to an empty server with slow handshakes.
//!
//! A reconnect that misses the new master lasts until the connect timeout of 15 s. The limits here
//! leave room for a busy machine; the unit tests of `race.rs` check the exact times.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::attempts::lock_once_within;
use test_support::doubles::key;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use test_support::instances::acquire_when_available;
use test_support::redis_server::RedisServer;
use tokio::time::{Instant, sleep};
use tower_redis_lock::RedisStore;

use super::silent_master::{Kind, ROOM_FOR_A_BUSY_MACHINE, SilentMaster, instance};

const SILENT_FOR: Duration = secs(4);

async fn check_finds_the_new_master(kind: Kind, handshake: Duration) {
    let silent = SilentMaster::start(kind, SILENT_FOR).await;
    // The endpoint can see a new handshake before the end of the one that it replaces.
    eventually("at most 24 connections", secs(3), async || silent.endpoint.counts().open <= 24).await;
    let switched = Instant::now();
    silent.endpoint.switch(silent.new.announced(), handshake);

    // An equally slow endpoint of its own keeps the second instance out of the counts.
    let other_endpoint = Endpoint::to(silent.new.announced());
    other_endpoint.switch(silent.new.announced(), handshake);
    let second = instance(&other_endpoint, kind);
    let taken = async {
        let _guard = acquire_when_available(&second, &key("order")).await;
        Instant::now()
    };
    let served = async {
        let _guard = acquire_when_available(&silent.locker, &key("free")).await;
        switched.elapsed()
    };
    let (stopped, taken, served) = tokio::join!(silent.holder.end(), taken, served);
    let (overlap, stopped) = (stopped.saturating_duration_since(taken), stopped - switched);
    let seen =
        format!("{kind:?}, {handshake:?}: stopped {stopped:?}, overlap {overlap:?}, served {served:?}");
    assert!(stopped < handshake * 2 + ROOM_FOR_A_BUSY_MACHINE, "{seen}");
    assert!(overlap < handshake + ROOM_FOR_A_BUSY_MACHINE, "{seen}");
    assert!(served < handshake * 2 + ms(500) + ROOM_FOR_A_BUSY_MACHINE, "{seen}");

    // The four earlier connections to the old master may remain, but none of up to 20 handshakes.
    eventually("the handshakes to close", secs(30), async || silent.endpoint.counts().open <= 8).await;
}

#[tokio::test]
async fn holder_stops_soon_after_a_second_instance_takes_its_key_on_a_slow_new_master() {
    join_all([ms(400), ms(1500)].map(|handshake| check_finds_the_new_master(Kind::Tcp, handshake))).await;
}

#[tokio::test]
async fn holder_stops_soon_after_a_second_instance_takes_its_key_on_a_slow_new_tls_master() {
    join_all([ms(400), ms(1500)].map(|handshake| check_finds_the_new_master(Kind::Tls, handshake))).await;
}

/// A pool gives up on a handshake after 1 s, so it cannot use a slower master.
#[tokio::test]
async fn holder_with_a_pool_stops_soon_after_a_switch_to_a_slow_new_master() {
    check_finds_the_new_master(Kind::Pool, ms(400)).await;
}

/// The handshakes of all returning clients can fill a server that has room for their connections.
#[tokio::test]
async fn holder_stops_soon_after_a_new_master_that_was_full_has_room_again() {
    let silent = SilentMaster::start(Kind::Tcp, SILENT_FOR).await;
    let mut admin = silent.new.connection().await;
    let mut limit = async |most: u32| {
        redis::cmd("CONFIG").arg("SET").arg("maxclients").arg(most).exec_async(&mut admin).await.unwrap();
    };
    limit(1).await;
    silent.endpoint.switch(silent.new.announced(), ms(400));
    sleep(secs(1)).await;
    limit(100).await;
    let has_room = Instant::now();
    let stopped = silent.holder.end().await - has_room;
    assert!(stopped < secs(3) + ROOM_FOR_A_BUSY_MACHINE, "{stopped:?}");
}

/// The first connection after the pause is the reconnect's first handshake, so the third is its
/// second extra one.
#[tokio::test]
async fn slow_new_master_is_found_although_one_extra_handshake_was_refused() {
    let (mut old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let endpoint = Endpoint::to(old.addr());
    let (store, key) = (RedisStore::new(&endpoint.url(false)).unwrap(), key("k"));
    lock_once_within(&store, &key, secs(30)).await.unwrap();
    old.pause().await;
    let before = endpoint.counts().accepted;
    endpoint.refuse(3);
    lock_once_within(&store, &key, secs(1)).await.unwrap_err();
    eventually("the refusal", secs(10), async || endpoint.counts().accepted > before + 3).await;

    endpoint.switch(new.addr(), ms(400));
    let is_found = async || lock_once_within(&store, &key, secs(1)).await.is_ok();
    eventually("the new master", secs(2) + ROOM_FOR_A_BUSY_MACHINE, is_found).await;
}

/// The application's runtime has a reconnect that is waiting for its turn.
#[tokio::test]
async fn loss_is_noticed_while_the_runtime_of_the_application_is_blocked() {
    let silent = SilentMaster::start(Kind::Tcp, secs(2)).await;
    silent.endpoint.switch(silent.new.announced(), ms(400));
    let switched = Instant::now();
    while silent.held.is_held() {
        assert!(switched.elapsed() < secs(1) + ROOM_FOR_A_BUSY_MACHINE);
        std::thread::sleep(ms(10));
    }
}
