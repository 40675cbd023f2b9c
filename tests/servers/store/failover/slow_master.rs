//! The master goes silent, and its address then leads to an empty server with slow handshakes.
//!
//! A reconnect that misses the new master lasts until the connect timeout of 15 s. The limits here
//! leave room for a busy machine; the unit tests of `race.rs` check the exact times.

use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use test_support::instances::acquire_when_available;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::tls::trusting;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{LockSettings, Locker, RedisStore};

const SILENT_FOR: Duration = secs(4);
const ROOM_FOR_A_BUSY_MACHINE: Duration = secs(3);
/// A silent master needs about 100 file descriptors, and all tests together may have only 1,024.
static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tcp,
    Tls,
    Pool,
}

fn instance(endpoint: &Endpoint, kind: Kind) -> Locker {
    let url = endpoint.url(kind == Kind::Tls);
    let store = if kind == Kind::Pool {
        let manager = RedisConnectionManager::new(url).unwrap();
        RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager))
    } else {
        trusting(&url).build().unwrap()
    };
    // No renewal is due during a test, so only the reconnect can reveal the loss.
    let settings = LockSettings::builder().ttl(secs(300)).max_wait(secs(30)).build().unwrap();
    Locker::builder(store, "p:").settings(settings).build().unwrap()
}

/// An instance that holds `order` and gets requests for other keys, while its master is silent.
struct SilentMaster {
    _old: RedisServer,
    new: RedisServer,
    endpoint: Endpoint,
    locker: Locker,
    /// Returns when the work under `order` was stopped.
    holder: Running<Instant>,
    _requests: Running<()>,
    _turn: SemaphorePermit<'static>,
}

impl SilentMaster {
    async fn start(kind: Kind, silent_for: Duration) -> Self {
        let _turn = ONE_AT_A_TIME.acquire().await.unwrap();
        let server = || RedisServer::start_over(kind == Kind::Tls, &[]);
        let (mut old, new) = tokio::join!(server(), server());
        new.use_connection_ids(200).await;
        let endpoint = Endpoint::to(old.announced());
        let locker = instance(&endpoint, kind);
        let guard = acquire_when_available(&locker, &key("order")).await;
        let holder = Running::start(async move {
            guard.held().run(sleep(secs(90))).await.expect_err("the loss stops the work");
            Instant::now()
        });
        let requesting = locker.clone();
        let _requests = Running::start(async move {
            for number in 0.. {
                let _may_fail = requesting.with_lock(&key(&format!("k{number}")), async |_| ()).await;
                sleep(ms(100)).await;
            }
        });
        // The locker opens its other connections when it has held a lock for 250 ms.
        sleep(secs(1)).await;
        old.pause().await;
        sleep(silent_for).await;
        Self { _old: old, new, endpoint, locker, holder, _requests, _turn }
    }
}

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
