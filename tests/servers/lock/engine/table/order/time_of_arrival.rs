//! A request keeps its time of arrival, even if it is not polled for a while or wants several keys.

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::instance;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;

use crate::scenarios::time_of_arrival::{check_second_key_has_the_rank_of_the_call, order_with_pauses};

#[tokio::test]
async fn lock_calls_in_a_stream_keep_their_order_on_redis_if_the_consumer_pauses() {
    let redis = RedisServer::start().await;
    assert_eq!(order_with_pauses(&instance(&redis.url()), ms(1400), &[1]).await, [1, 2, 3, 4]);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquire_all_queues_in_redis_for_its_second_key_by_the_time_the_call_started() {
    let redis = RedisServer::start().await;
    check_second_key_has_the_rank_of_the_call(&instance(&redis.url()), &instance(&redis.url())).await;
}

/// The later request of the same process has an entry in the queue when the call comes to its key.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn acquire_all_gets_its_second_key_before_a_later_request_already_queued_for_it() {
    let redis = RedisServer::start().await;
    let (own, other) = (instance(&redis.url()), instance(&redis.url()));
    let (a, b) = (
        other.acquire_unsupervised(&key("a")).await.unwrap(),
        other.acquire_unsupervised(&key("b")).await.unwrap(),
    );
    let (first, second) = (own.clone(), own.clone());
    let call = Running::start(async move { first.keep_all(&[key("a"), key("b")]).await.unwrap() });
    redis.until_key("p:queue:{p:a}").await;
    sleep(ms(500)).await;
    let request = Running::start(async move { second.acquire_unsupervised(&key("b")).await.unwrap() });
    redis.until_key("p:queue:{p:b}").await;
    a.release().await.unwrap();
    let entries = async || redis.get("p:queue:{p:b}").await.map_or(0, |queue| queue.lines().count() - 1);
    eventually("an entry of the call", secs(20), async || entries().await == 2).await;
    b.release().await.unwrap();
    let _guards = call.end().await;
    assert!(!request.has_ended());
}
