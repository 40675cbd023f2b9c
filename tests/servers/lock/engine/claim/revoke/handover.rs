//! A lock that is handed over to a waiter whose future is no longer polled is revoked.

use test_support::eventually::{ms, secs};
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;

use crate::scenarios::revoke::check_is_revoked;

#[tokio::test]
async fn unpolled_waiter_does_not_block_another_instance_on_redis() {
    let redis = RedisServer::start().await;
    let [own, other] = [(); 2].map(|()| patient_locker(&redis.url()));
    for max_wait in [ms(200), secs(60)] {
        // With room for a busy machine, and far below the TTL.
        check_is_revoked(&own, max_wait, &other, secs(30)).await;
    }
}
