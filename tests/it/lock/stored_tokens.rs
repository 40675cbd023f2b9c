//! A token that the store has is removed, also if its request has never seen the grant.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::custom::*;
use tower_redis_lock::store::{Holder, OwnerToken, StoreError, StoreErrorKind};
use tower_redis_lock::{LockKey, LockSettings, Locker, RedisStore};

use crate::doubles::scripted_store::{Act, Op, ScriptedStore};
use crate::doubles::{key, locker};
use crate::support::eventually::{ms, secs};
use crate::support::redis_server::RedisServer;
use crate::support::running::Running;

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

    fn isolated(&self) -> Self {
        Self(self.0.isolated())
    }
}

#[tokio::test]
async fn request_that_is_dropped_in_a_wrapping_store_after_the_grant_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let locker = Locker::new(Audited(RedisStore::new(&redis.url()).unwrap()), "p:").unwrap();
    for key in [key("k"), key("k").at_most(3.try_into().unwrap())] {
        let locker = locker.clone();
        let request = Running::start(async move { locker.acquire(&key).await.map(drop) });
        redis.until_key("p:k").await;
        sleep(ms(200)).await;
        drop(request);
        redis.until_no_key("p:k", secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn locks_of_ended_handlers_are_released_beside_thousands_of_cancelled_attempts() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    let keys: Vec<_> = (0..200).map(|number| key(&format!("held{number}"))).collect();
    let guards = locker.acquire_all(&keys).await.unwrap();
    store.always(Op::Acquire, Act::Hang);
    for op in [Op::Release, Op::CleanUp] {
        store.always(op, Act::Fail(StoreErrorKind::Connect));
    }
    let cancelled =
        async |number| timeout(ms(10), locker.acquire(&key(&format!("k{number}")))).await.is_err();
    assert!(!join_all((0..6000).map(cancelled)).await.contains(&false));
    drop(guards);
    sleep(secs(4)).await;
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Do);
    }
    sleep(secs(3)).await;
    assert_eq!(keys.iter().filter(|key| !store.is_free(key)).count(), 0);
}
