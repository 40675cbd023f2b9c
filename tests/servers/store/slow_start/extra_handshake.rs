//! The extra handshake happens once, only after a slow start, and has no other effect.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, eventually_some, ms, secs, within};
use test_support::instances::take_turn;
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::redis_server::RedisServer;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tower_redis_lock::{KeeperMode, Locker, RedisStore};

const SLOW: Duration = secs(5);

/// An instance that has used one lock, on one connection.
struct Started {
    redis: RedisServer,
    endpoint: Endpoint,
    locker: Locker,
    /// All handshakes but the first wait for this, before they open a socket.
    gate: CancellationToken,
    /// How long the first lock took, including its connection.
    took: Duration,
}

impl Started {
    async fn after(first_handshake: Duration) -> Self {
        let redis = RedisServer::start().await;
        let (endpoint, gate) = (Endpoint::to(redis.addr()), CancellationToken::new());
        let (is_first, later) = (AtomicBool::new(true), gate.clone());
        let store = RedisStore::builder(&endpoint.url(false)).credentials(move || {
            let (is_first, later) = (is_first.swap(false, Ordering::Relaxed), later.clone());
            async move {
                if is_first {
                    sleep(first_handshake).await
                } else {
                    later.cancelled().await
                }
                Ok(("default".to_owned(), "any".to_owned()))
            }
        });
        let settings = ttl_and_wait(secs(300), secs(60)).command_timeout(secs(60));
        // A watch would open another connection if a busy machine delays the release.
        let settings = settings.tune(|tuning| tuning.watch_after = secs(60));
        // So would the question about the server's settings.
        let store = store.build().unwrap().allow_eviction().allow_writable_replica();
        let builder = builder_on(store, "p:", settings);
        let locker = builder.keeper(KeeperMode::Task).build().unwrap();
        let began = Instant::now();
        take_turn(&locker, &key("k")).await;
        assert_eq!(endpoint.counts().accepted, 1);
        Self { redis, endpoint, locker, gate, took: began.elapsed() }
    }

    async fn until_extra_handshake(&self) {
        self.gate.cancel();
        eventually("the extra handshake", SLOW, async || self.endpoint.counts().accepted == 2).await;
    }

    fn hang(&self) {
        self.endpoint.switch(self.redis.addr(), secs(3600));
    }
}

async fn check_leaves_no_trace(fault: impl FnOnce(&Started)) {
    let (logged, recorded) = (Logged::start(), Recorded::start());
    let started = Started::after(SLOW).await;
    let Started { redis, endpoint, locker, .. } = &started;
    // A refusal never counts as a failover while another connection is in use.
    sleep(secs(1)).await;
    fault(&started);
    started.until_extra_handshake().await;
    eventually("its socket to close", 3 * SLOW, async || endpoint.counts().open == 1).await;
    endpoint.switch(redis.addr(), Duration::ZERO);

    let commands = async || {
        let calls = redis.calls().await;
        ["auth", "hello", "set", "eval", "evalsha"].map(|name| calls.get(name).copied())
    };
    let before = commands().await;
    sleep(secs(2)).await;
    assert_eq!(commands().await, before);
    take_turn(locker, &key("k")).await;
    assert_eq!(endpoint.counts().accepted, 2);
    assert_eq!(recorded.sum("tower_lock_store_up", &[]), 1.0);
    assert_eq!(recorded.sum("tower_lock_store_reconnects_total", &[]), 0.0);
    assert_eq!(recorded.sum("tower_lock_store_errors_total", &[]), 0.0);

    // The store logs a suspected failover only when it uses a new connection.
    sleep(secs(1)).await;
    let _killed: u32 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    take_turn(locker, &key("k")).await;
    assert_eq!(logged.lines_with("WARN"), [""; 0]);
}

#[tokio::test]
async fn extra_handshake_that_succeeds_is_closed_and_not_repeated() {
    check_leaves_no_trace(|_| ()).await;
}

#[tokio::test]
async fn extra_handshake_that_is_refused_is_no_outage_failover_or_reconnect() {
    check_leaves_no_trace(|started| started.endpoint.refuse(1)).await;
}

#[tokio::test]
async fn extra_handshake_that_hangs_is_no_outage_failover_or_reconnect() {
    check_leaves_no_trace(Started::hang).await;
}

#[tokio::test]
async fn extra_handshake_that_hangs_delays_no_drain_and_ends_with_the_store() {
    let started = Started::after(2 * SLOW).await;
    started.hang();
    started.until_extra_handshake().await;
    let Started { endpoint, locker, redis: _redis, .. } = started;
    assert_eq!(within("the drain", secs(3), locker.drain(secs(60))).await.unfinished(), 0);
    drop(locker);
    eventually("both sockets to close", secs(4), async || endpoint.counts().open == 0).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn healthy_start_opens_one_connection() {
    // A stall of the machine can make the start exceed `SLOW_START` (500 ms). The store then times another
    // handshake by design, so such a start proves nothing.
    let start = async || Some(Started::after(ms(100)).await).filter(|started| started.took < ms(500));
    let started = eventually_some("a start without a stall", secs(60), start).await;
    started.gate.cancel();
    sleep(secs(1)).await;
    assert_eq!(started.endpoint.counts().accepted, 1);
}
