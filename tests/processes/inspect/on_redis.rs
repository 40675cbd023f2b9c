//! Holders and forced releases on a real Redis, from another process.

use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::http::Refusal;
use test_support::lockers::{builder_on, tolerant};
use test_support::orders_process::{Orders, key_of};
use test_support::redis_server::RedisServer;
use test_support::settled::{check_lost, check_settled};
use tower_redis_lock::store::{OwnerToken, Release};
use tower_redis_lock::telemetry::names::FORCED_RELEASES;
use tower_redis_lock::{KeeperMode, Locker, RedisStore};

/// An operator's program on the same Redis.
fn operator(redis: &RedisServer) -> Locker {
    let store = RedisStore::new(&redis.url()).unwrap();
    builder_on(store, "orders:", tolerant()).name("orders").keeper(KeeperMode::Task).build().unwrap()
}

fn forced(recorded: &Recorded, outcome: &str) -> f64 {
    recorded.sum(FORCED_RELEASES, &[("lock", "orders"), ("outcome", outcome)])
}

#[tokio::test]
async fn forced_release_by_another_process_stops_the_handler() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let orders = Orders::on(&redis).start().await;
    let operator = operator(&redis);
    let shipping = orders.start_to_ship("42", 60_000);
    orders.until_handler_has_its_token().await;

    let holder = operator.holder(&key("order:42")).await.unwrap().expect("it is held");
    assert!(!holder.is_in_this_process());
    let remaining = holder.remaining().expect("it has an expiry");
    assert!(remaining <= std::time::Duration::from_secs(30), "{remaining:?}");
    let token = holder.token().expect("a token").clone();
    assert_eq!(redis.get(&key_of("42")).await.as_deref(), Some(token.as_str()));
    let shown = orders.inspection().await;
    assert_eq!(shown["held"][0]["token"], token.as_str()[..8], "{shown}");
    assert_eq!(shown["held"][0]["state"], "held");
    assert!(shown["held"][0]["fencing_token"].as_u64().is_some(), "{shown}");

    let wrong = OwnerToken::random();
    assert_eq!(operator.force_release(&key("order:42"), &wrong).await.unwrap(), Release::NotOwned);
    assert_eq!(redis.get(&key_of("42")).await.as_deref(), Some(token.as_str()));

    // The token as text, copied from an inspection.
    let pasted = OwnerToken::stored(token.as_str()).unwrap();
    assert_eq!(operator.force_release(&key("order:42"), &pasted).await.unwrap(), Release::Released);
    shipping.end().await.refused(Refusal::LockLost);
    check_lost(&orders, &["deleted"]).await;
    assert_eq!(operator.force_release(&key("order:42"), &pasted).await.unwrap(), Release::Missing);
    assert_eq!(operator.holder(&key("order:42")).await.unwrap(), None);
    assert_eq!(["released", "missing", "not_owned"].map(|outcome| forced(&recorded, outcome)), [1.0; 3]);
    check_settled(&orders, Some(1)).await;
}
