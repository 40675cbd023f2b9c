//! An instance that holds a lock while its master, behind an endpoint, is silent.

use std::time::Duration;

use test_support::doubles::key;
use test_support::endpoint::Endpoint;
use test_support::eventually::{ms, secs};
use test_support::instances::acquire_when_available;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::tls::trusting;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{HeldLock, LockSettings, Locker, RedisStore};

pub(super) const ROOM_FOR_A_BUSY_MACHINE: Duration = secs(3);
/// A silent master needs about 100 file descriptors, and all tests together may have only 1,024.
static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Tcp,
    Tls,
    Pool,
}

pub(super) fn instance(endpoint: &Endpoint, kind: Kind) -> Locker {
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
pub(super) struct SilentMaster {
    pub(super) old: RedisServer,
    pub(super) new: RedisServer,
    pub(super) endpoint: Endpoint,
    pub(super) locker: Locker,
    pub(super) held: HeldLock,
    /// Returns when the work under `order` was stopped.
    pub(super) holder: Running<Instant>,
    _requests: Running<()>,
    _turn: SemaphorePermit<'static>,
}

impl SilentMaster {
    pub(super) async fn start(kind: Kind, silent_for: Duration) -> Self {
        let _turn = ONE_AT_A_TIME.acquire().await.unwrap();
        let server = || RedisServer::start_over(kind == Kind::Tls, &[]);
        let (mut old, new) = tokio::join!(server(), server());
        new.use_connection_ids(200).await;
        let endpoint = Endpoint::to(old.announced());
        let locker = instance(&endpoint, kind);
        let guard = acquire_when_available(&locker, &key("order")).await;
        let held = guard.held().clone();
        let holder = Running::start(async move {
            guard.held().run(sleep(secs(90))).await.expect_err("the loss stops the work");
            Instant::now()
        });
        let requesting = locker.clone();
        let _requests = Running::start(async move {
            for number in 0..=u64::MAX {
                let _may_fail = requesting.with_lock(&key(&format!("k{number}")), async |_| ()).await;
                sleep(ms(100)).await;
            }
        });
        // The locker opens its other connections when it has held a lock for 250 ms.
        sleep(secs(1)).await;
        old.pause().await;
        sleep(silent_for).await;
        Self { old, new, endpoint, locker, held, holder, _requests, _turn }
    }
}
