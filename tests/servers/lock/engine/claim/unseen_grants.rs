//! A token that the store has is removed, even if its request has never seen the grant.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::lockers::{builder_on, tolerant};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::store::custom::*;
use tower_redis_lock::store::{Holder, OwnerToken, StoreError};
use tower_redis_lock::{LockKey, RedisStore};

/// Never returns the answer to an attempt, like a store that writes it to a slow audit log.
#[derive(Debug)]
struct Audited(RedisStore);

impl LockStore for Audited {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.0.acquire(attempt).await?;
        std::future::pending().await
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        self.0.acquire_place(attempt).await?;
        std::future::pending().await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.0.renew(owned, ttl).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.0.release(owned).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.0.hand_over(owned, next, ttl).await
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

#[tokio::test]
async fn request_cancelled_in_a_store_wrapper_after_redis_granted_it_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let locker =
        builder_on(Audited(RedisStore::new(&redis.url()).unwrap()), "p:", tolerant()).build().unwrap();
    for key in [key("k"), key("k").at_most(3.try_into().unwrap())] {
        let locker = locker.clone();
        let request = Running::start(async move { locker.acquire_unsupervised(&key).await.map(drop) });
        redis.until_key("p:k").await;
        sleep(ms(200)).await;
        drop(request);
        redis.until_no_key("p:k", secs(10)).await;
    }
}
