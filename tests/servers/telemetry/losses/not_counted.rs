//! No loss is counted if Redis kept each key for as long as its work ran.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::custom::*;
use tower_redis_lock::store::{Holder, OwnerToken, StoreError};
use tower_redis_lock::telemetry::names::LOST;
use tower_redis_lock::{HeldLock, LockKey, RedisStore};

use super::{WORK, locker, locker_on, until_all_locks_ended, unwatched};

#[tokio::test]
async fn release_resent_after_the_period_of_hold_at_least_counts_no_loss() {
    check_in_one_of_four_rounds(async || {
        let (redis, recorded) = (RedisServer::start().await, Recorded::start());
        let proxy = Proxy::to(redis.addr()).await;
        let locker = locker(&proxy.url(), unwatched());
        // The first round loads the script.
        for (name, at_least, lost_replies) in [("first", secs(60), 0), ("k", ms(100), 1)] {
            let guard = locker.acquire_unsupervised(&key(name)).await.unwrap();
            sleep(WORK).await;
            guard.held().hold_at_least(at_least);
            proxy.swallow(lost_replies);
            let _ = guard.release().await;
        }
        assert_eq!(recorded.sum(LOST, &[]), 0.0);
        if recorded.releases("not_owned") == 1.0 { Ok(()) } else { Err("the work took 100 ms".to_owned()) }
    })
    .await;
}

/// Runs short work on two instances before, during and after `fault`, which must lose no data.
async fn check_under_load(fault: impl AsyncFnOnce(&mut RedisServer, &Proxy)) {
    let mut redis = RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "no"]).await;
    let (proxy, recorded) = (Proxy::to(redis.addr()).await, Recorded::start());
    let settings = || unwatched().command_timeout(ms(500)).max_wait(secs(1));
    let lockers = [(); 2].map(|()| locker(&proxy.url(), settings()));
    let (is_running, runs) = ([const { Cell::new(false) }; 3], Cell::new(0));
    let clients = join_all((0..12).map(async |client| {
        let order = client % 3;
        loop {
            let work = async |_| {
                assert!(!is_running[order].replace(true), "two holders overlap");
                sleep(WORK).await;
                is_running[order].set(false);
                runs.set(runs.get() + 1);
            };
            let _may_be_refused =
                lockers[client % 2].with_lock_scoped(&key(&format!("k{order}")), work).await;
            sleep(ms(1)).await;
        }
    }));
    let until_more_runs = async || {
        runs.set(0);
        eventually("30 runs", secs(60), async || runs.get() >= 30).await;
    };
    let incident = async {
        until_more_runs().await;
        fault(&mut redis, &proxy).await;
        until_more_runs().await;
    };
    tokio::select! { _ = clients => {}, () = incident => {} }
    until_all_locks_ended(&recorded).await;
    assert_eq!(recorded.sum(LOST, &[]), 0.0, "{:?}", recorded.metrics().non_zero(LOST));
}

#[tokio::test]
async fn killed_connections_count_no_loss() {
    check_under_load(async |redis, proxy| {
        // The delay lets most kills fall between a command and its reply.
        proxy.delay_replies(ms(10));
        for _ in 0..10 {
            let () = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
            sleep(ms(100)).await;
            proxy.close_all();
            sleep(ms(100)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn lost_replies_count_no_loss() {
    check_under_load(async |_, proxy| {
        for _ in 0..8 {
            proxy.swallow(1);
            eventually("a lost reply", secs(60), async || proxy.has_swallowed_all()).await;
            sleep(ms(400)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn frozen_redis_counts_no_loss() {
    check_under_load(async |redis, _| {
        // A release is answered before it is resent, after it is resent, and after its timeout.
        for pause in [100, 400, 1500] {
            redis.pause().await;
            sleep(ms(pause)).await;
            redis.resume();
            sleep(ms(700)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn restart_with_aof_counts_no_loss() {
    check_under_load(async |redis, _| redis.restart_with_data(&[]).await).await;
}

#[tokio::test]
async fn cancelled_calls_with_cooldowns_below_5_ms_on_a_wrapped_store_count_no_loss() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let locker = locker_on(SlowReleases(RedisStore::new(&redis.url()).unwrap()), unwatched());
    let clients = join_all((0..8).map(async |client| {
        let mut random = fastrand::Rng::with_seed(client);
        loop {
            let name = key(&format!("k{}", random.u8(..8)));
            let cooldown = Duration::from_micros(random.u64(..5000));
            let call = locker.with_lock_scoped(&name, async |held: HeldLock| held.hold_at_least(cooldown));
            let _may_be_cancelled = timeout(ms(random.u64(..6)), call).await;
        }
    }));
    // Such a release was resent during the cooldown, and arrived after the key had expired.
    let enough = eventually("releases without a key", secs(120), async || {
        sleep(ms(200)).await;
        recorded.releases("not_owned") >= 5.0
    });
    tokio::select! { _ = clients => {}, () = enough => {} }
    until_all_locks_ended(&recorded).await;
    assert_eq!(recorded.sum(LOST, &[]), 0.0);
}

/// Adds time after each handover, in which the call can be cancelled, and before each release.
#[derive(Debug)]
struct SlowReleases(RedisStore);

impl LockStore for SlowReleases {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.0.acquire(attempt).await
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        self.0.acquire_place(attempt).await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.0.renew(owned, ttl).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        sleep(WORK).await;
        self.0.release(owned).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        let result = self.0.hand_over(owned, next, ttl).await;
        sleep(WORK).await;
        result
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        self.0.fence(owned).await
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        self.0.clean_up(owned, unanswered).await
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.0.holder(key, timeout).await
    }

    async fn open_watch(&self, changes: ChangeSink) -> OpenedWatch {
        self.0.open_watch(changes).await
    }

    async fn check(&self, check: Check<'_>) -> Result<(), StoreError> {
        self.0.check(check).await
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        self.0.server_monitor()
    }

    fn isolated(&self) -> Self {
        Self(self.0.isolated())
    }
}
