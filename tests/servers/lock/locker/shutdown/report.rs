//! What a drain waits for, and what it logs.

use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs, within};
use test_support::guards::Guards;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::AcquireError;

#[tokio::test]
async fn drain_with_no_held_locks_returns_immediately_while_redis_is_down() {
    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "p:");
    locker.with_lock(&key("before"), async |_| ()).await.unwrap();
    redis.kill();
    // The store notices that its connection is closed, so no attempt is sent on it.
    locker.check().await.unwrap_err();
    for max_wait in [Duration::ZERO, ms(300)] {
        assert!(matches!(locker.guard_within(&key("k"), max_wait).await, Err(AcquireError::Store(_))));
    }
    let standby = Running::start(locker.run_as_leader(&key("leader"), async |_| Err("elected")));
    sleep(ms(50)).await;

    let report = within("the drain", secs(3), locker.drain(secs(60))).await;
    assert_eq!((report.stopped(), report.unfinished()), (0, 0));
    standby.end().await;
}
